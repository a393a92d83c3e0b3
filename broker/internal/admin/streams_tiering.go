package admin

import (
	"context"
	"maps"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
)

// checkTiering rejects the values that mergeTiering cannot convert. The catalog validates the merged settings.
func checkTiering(r *api.Tiering, reject func(string, ...any)) {
	if n := r.LocalMaxAgeSeconds; n != nil && *n > maxRetentionSeconds {
		reject("tiering.local_max_age_seconds is %d; give a number from 0 to %d", *n, maxRetentionSeconds)
	}
	if n := r.LocalMaxSizeBytes; n != nil && *n > maxRetentionBytes {
		reject("tiering.local_max_size_bytes is %d; give a number from 0 to %d", *n, maxRetentionBytes)
	}
}

// mergeTiering copies the fields that r includes into t. Turning tiering off removes the earlier limits.
func mergeTiering(t *model.Tiering, r *api.Tiering) {
	switch {
	case r.Enabled == nil:
	case *r.Enabled:
		t.IsEnabled = true
	default:
		*t = model.Tiering{}
	}
	if r.LocalMaxAgeSeconds != nil {
		t.LocalMaxAge = time.Duration(*r.LocalMaxAgeSeconds) * time.Second
	}
	if r.LocalMaxSizeBytes != nil {
		t.LocalMaxBytes = int64(*r.LocalMaxSizeBytes)
	}
}

// withoutTieringValues returns config without the Kafka settings that a native change of model.Tiering supersedes.
func withoutTieringValues(config model.TopicConfig) model.TopicConfig {
	values := config.Map()
	maps.DeleteFunc(values, func(name, _ string) bool {
		return strings.HasPrefix(name, "remote.") || strings.HasPrefix(name, "local.retention.")
	})
	return model.NewTopicConfig(values)
}

// tieringJSON returns all values of t, or nil if t sets none.
func tieringJSON(t model.Tiering) *api.Tiering {
	if t == (model.Tiering{}) {
		return nil
	}
	return &api.Tiering{
		Enabled:            &t.IsEnabled,
		LocalMaxAgeSeconds: new(uint64(t.LocalMaxAge / time.Second)),
		LocalMaxSizeBytes:  new(uint64(t.LocalMaxBytes)),
	}
}

// addTieredBytes completes the contents of a stream that can have records in the object store.
func addTieredBytes(ctx context.Context, stream *shard.Stream, response *api.Stream) error {
	for i := range response.ShardContents {
		progress, err := inspect.Tiering(ctx, stream.Shards()[i])
		if err != nil {
			return err
		}
		response.ShardContents[i].TieredBytes = progress.RemoteBytes
		response.Contents.TieredBytes += progress.RemoteBytes
	}
	return nil
}
