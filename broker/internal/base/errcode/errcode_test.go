package errcode

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/base/txn"
	"felix/core/golden"
)

func TestCodesAreUniqueAndNeverChange(t *testing.T) {
	var text strings.Builder
	for code, err := range registry {
		if err == nil {
			continue
		}
		if got := Of(err); got != Code(code) {
			t.Errorf("%q has the code %d, but is sent as %d", err, code, got)
		}
		fmt.Fprintf(&text, "%d: %v\n", code, err)
	}
	golden.Check(t, "testdata/codes.txt", text.String())
}

func TestOnlyErrorsWithACodeKeepTheirIdentity(t *testing.T) {
	wrapped := fmt.Errorf("join: %w", txn.ErrNotOpen)
	transmit := func(err error) error { return &Error{Of(err), err.Error()} }
	for name, test := range map[string]struct{ received, want error }{
		"wrapped":                        {transmit(wrapped), txn.ErrNotOpen},
		"no code":                        {transmit(errors.New("other")), nil},
		"wraps another registered error": {transmit(ErrTxnDiskFull), ErrTxnDiskFull},
		"later code":                     {&Error{Code: 100}, nil},
		"narrowed":                       {Narrow(errors.Join(ErrNoLeader, wrapped), txn.ErrNotOpen), txn.ErrNotOpen},
	} {
		if got := errors.Unwrap(test.received); got != test.want {
			t.Errorf("%s: got %v, want %v", name, got, test.want)
		}
	}
}

func TestNarrowKeepsTheMessageOfTheHandler(t *testing.T) {
	local := fmt.Errorf("join: %w", txn.ErrNotOpen)
	remote := fmt.Errorf("node b: %w", &Error{Of(local), local.Error()})
	for _, err := range []error{local, remote} {
		if got := Narrow(err, txn.ErrFenced, txn.ErrNotOpen); fmt.Sprint(got) != local.Error() {
			t.Errorf("%q becomes %q", err, got)
		}
		if got := Narrow(err, txn.ErrFenced); got != nil {
			t.Errorf("%q matches another error: %q", err, got)
		}
	}
}
