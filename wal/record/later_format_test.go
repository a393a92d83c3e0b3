package record

import "testing"

func TestLaterFlags(t *testing.T) {
	for flags, isAccepted := range map[uint64]bool{
		FlagOptionalFields: true, FlagOptionalFields | 2: false, 2: false, 1 << 63: false,
	} {
		f := NewDecoder(AppendUvarints(AppendBytes(AppendUvarints(nil, flags|1), "later"), 7))
		var isSet bool
		f.UnpackFlags(&isSet)
		if f.Failed() == isAccepted || isAccepted && (!isSet || f.Uvarint() != 7) {
			t.Errorf("flags %#x leave the decoder %+v", flags, f)
		}
	}
}

func TestLaterAttributeIsRejected(t *testing.T) {
	if CheckAttributes(Append(nil, []byte{knownFlags + 1}), 0) == nil {
		t.Error("an unknown flag is accepted")
	}
}
