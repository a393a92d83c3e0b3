package client_test

import (
	"errors"
	"slices"
	"testing"

	"felix/client"
	"felix/client/clienttest"
)

func TestOperationsDoNotCreateAMissingGroup(t *testing.T) {
	b := clienttest.Run(t)
	durable(t, b, "jobs", 2)
	ctx := within(t)
	c := b.Client()
	var g *client.Group
	errorOf := func(_ any, err error) error { return err }
	for name, tt := range map[string]struct {
		call func() error
		want error
	}{
		"Seek":        {func() error { return g.Seek(ctx, client.FromLatest()) }, client.ErrNotFound},
		"SeekShard":   {func() error { return g.Seek(ctx, client.Shard(1), client.FromOffset(0)) }, client.ErrNotFound},
		"Delete":      {func() error { return g.Delete(ctx) }, client.ErrNotFound},
		"Settings":    {func() error { return errorOf(g.Settings(ctx)) }, client.ErrNotFound},
		"Redrive":     {func() error { return g.Redrive(ctx, client.DeadLetter{}) }, client.ErrInvalid},
		"Discard":     {func() error { return g.Discard(ctx, client.DeadLetter{}) }, client.ErrInvalid},
		"DeadLetters": {func() error { return errorOf(g.DeadLetters(ctx)) }, client.ErrNotFound},
		"ReadDeadLetters": {func() error {
			for _, err := range g.ReadDeadLetters(ctx) {
				return err
			}
			return nil
		}, client.ErrNotFound},
	} {
		var err error
		g, err = c.Group("jobs", name)
		check(t, err)
		if err := tt.call(); !errors.Is(err, tt.want) {
			t.Errorf("%s: got %v, want %v", name, err, tt.want)
		}
		shards, err := g.Describe(ctx)
		check(t, err)
		if slices.ContainsFunc(shards, func(i client.GroupInfo) bool { return i.Exists }) {
			t.Errorf("%s has created the group", name)
		}
		check(t, g.Close())
	}
}
