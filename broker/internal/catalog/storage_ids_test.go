package catalog

import (
	"errors"
	"testing"

	"felix/broker/internal/base/model"
)

func TestStreamsWithoutStorageIDsAreRejected(t *testing.T) {
	for _, test := range []struct {
		streamID uint64
		shards   uint32
		want     error
	}{
		{model.MaxWideStreamID, model.MaxShards, nil},
		{model.MaxWideStreamID + 1, model.MaxNarrowShards + 1, ErrInvalid},
		{model.MaxStreamID, model.MaxNarrowShards, nil},
		{model.MaxStreamID + 1, 1, ErrInvalid},
	} {
		err := checkStorageIDs(&model.StreamConfig{Name: "orders"}, test.streamID, test.shards)
		if !errors.Is(err, test.want) {
			t.Errorf("stream %d with %d shards: got %v, want %v", test.streamID, test.shards, err, test.want)
		}
	}
}
