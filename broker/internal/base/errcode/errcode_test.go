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
	seen := map[any]bool{}
	for _, entry := range registry {
		for _, code := range entry.codes {
			if seen[code] {
				t.Errorf("%T %v is used twice", code, code)
			}
			seen[code] = true
			fmt.Fprintf(&text, "%T %v: %v\n", code, code, entry.err)
		}
	}
	golden.Check(t, "testdata/codes.txt", text.String())
}

func TestOnlyErrorsWithACodeKeepTheirIdentity(t *testing.T) {
	wrapped := fmt.Errorf("join: %w", txn.ErrNotOpen)
	for name, test := range map[string]struct{ received, want error }{
		"wrapped":                        {Encode[Join](wrapped), txn.ErrNotOpen},
		"second type of code":            {Encode[Transaction](wrapped), txn.ErrNotOpen},
		"no code of this type":           {Encode[Result](wrapped), nil},
		"wraps another registered error": {Encode[Transaction](ErrTxnDiskFull), ErrTxnDiskFull},
		"other error of a coordinator":   {Encode[Transaction](errors.New("other")), txn.ErrUnavailable},
		"later code of a coordinator":    {&Error[Transaction]{Code: 100}, txn.ErrUnavailable},
		"later code of a result":         {&Error[Result]{Code: 100}, nil},
	} {
		if got := errors.Unwrap(test.received); got != test.want {
			t.Errorf("%s: got %v, want %v", name, got, test.want)
		}
	}
}
