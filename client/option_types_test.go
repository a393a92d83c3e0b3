package client_test

import (
	"reflect"
	"slices"
	"testing"

	"felix/client"
)

// An option must compile only in the calls on which it has an effect.
func TestOptionsCompileOnlyWhereTheyApply(t *testing.T) {
	methods := map[string]any{
		"Publish":           (*client.Client).Publish,
		"Publisher":         (*client.Client).Publisher,
		"Publisher.Publish": (*client.Publisher).Publish,
		"Named":             client.Named,
		"PublishIf":         (*client.Client).PublishIf,
		"PublishEventIf":    (*client.Client).PublishEventIf,
		"Tx.Publish":        (*client.Tx).Publish,
		"Dial":              client.Dial,
		"As":                (*client.Client).As,
		"Subscribe":         (*client.Client).Subscribe,
		"SubscribePattern":  (*client.Client).SubscribePattern,
		"ResetSubscription": (*client.Client).ResetSubscription,
		"Seek":              (*client.Group).Seek,
		"Create":            (*client.Group).Create,
		"Configure":         (*client.Group).Configure,
	}
	for _, tt := range []struct {
		constructors []any
		acceptedBy   []string
	}{
		{
			[]any{
				client.WithTuning, client.WithCAFile, client.WithRootCAs, client.WithServerName,
				client.WithCertificate, client.WithTransport, client.WithLogger,
			},
			[]string{"Dial"},
		},
		{
			[]any{
				client.WithToken, client.WithTokenFunc, client.WithKeyFile,
				client.WithName, client.WithTenant, client.WithNamespace,
			},
			[]string{"Dial", "As"},
		},
		{
			[]any{client.Key[string], client.Header, client.Delay},
			[]string{"Publish", "Publisher", "Publisher.Publish", "PublishIf", "Tx.Publish"},
		},
		{[]any{client.InNamespace}, []string{"Publish", "Publisher", "PublishIf", "Tx.Publish"}},
		{
			[]any{client.AtLeastOnce, client.AtMostOnce, client.NoAck, client.Compression},
			[]string{"Publish", "Publisher", "Publisher.Publish"},
		},
		{[]any{client.ID}, []string{"Publish", "Publisher.Publish"}},
		{[]any{client.IfIncarnation}, []string{"PublishIf", "PublishEventIf"}},
		{[]any{client.Named, client.UntilEnd}, []string{"Subscribe"}},
		{[]any{client.ManualCommit}, []string{"Named"}},
		{[]any{client.MaxShards, client.FromPatternCursor}, []string{"SubscribePattern"}},
		{
			[]any{client.QueueCapacity, client.WithDetails, client.FromNamespace},
			[]string{"Subscribe", "SubscribePattern"},
		},
		{
			[]any{client.Shard, client.FromOffset, client.FromOffsets, client.FromCursor},
			[]string{"Subscribe", "ResetSubscription", "Seek", "Create", "Configure"},
		},
		{
			[]any{client.FromEarliest, client.FromLatest, client.FromTime},
			[]string{"Subscribe", "SubscribePattern", "ResetSubscription", "Seek", "Create", "Configure"},
		},
	} {
		for i, constructor := range tt.constructors {
			option := reflect.TypeOf(constructor).Out(0)
			for name, method := range methods {
				signature := reflect.TypeOf(method)
				parameter := signature.In(signature.NumIn() - 1).Elem()
				if got := option.AssignableTo(parameter); got != slices.Contains(tt.acceptedBy, name) {
					t.Errorf("option %d for %v: compiles with %s: %v", i, tt.acceptedBy, name, got)
				}
			}
		}
	}
}
