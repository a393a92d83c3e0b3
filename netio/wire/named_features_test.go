package wire

import (
	"math"
	"slices"
	"strings"
	"testing"

	"felix/wal/record"
)

func TestNamedFeaturesIgnoreUnknownNames(t *testing.T) {
	for _, tt := range []struct {
		names   string
		want    NamedFeatures
		isValid bool
	}{
		{`[]`, 0, true},
		{`["later"]`, 0, true},
		{`[` + strings.Repeat(`"later",`, maxFeatureNames-1) + `"transactions"]`, NamedTransactions, true},
		{`[` + strings.Repeat(`"later",`, maxFeatureNames) + `"transactions"]`, 0, false},
		{`[1]`, 0, false},
		{`"transactions"`, 0, false},
	} {
		m, err := ParseMessage([]byte(`{"type":"auth_ok","server_flags":0,"felix_features":` + tt.names + `}`))
		if (err == nil) != tt.isValid || err == nil && m.(*AuthOK).NamedFeatures != tt.want {
			t.Errorf("%s: got %+v, %v", tt.names, m, err)
		}
	}
}

func TestLargestTransactionFitsIntoFrame(t *testing.T) {
	name := strings.Repeat("x", MaxStreamNameBytes)
	ack := TransactAck{
		GroupScope: GroupScope{Scope: Scope{name, name, name, 1}, Group: name},
		Ranges:     slices.Repeat([]ClaimRange{{math.MaxUint64, math.MaxUint64, 1}}, MaxTransactClaims/MaxTransactParts+1),
	}
	m := &Transact{
		Batches: []TransactBatch{{Records: record.Append(nil, make([]byte, MaxTransactBytes))}},
		Acks:    slices.Repeat([]TransactAck{ack}, MaxTransactParts),
	}
	if n := len(AppendMessage(nil, m)); n > MaxFrameBytes {
		t.Errorf("the frame has %d bytes", n)
	}
}
