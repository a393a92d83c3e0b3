package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"felix/client"
)

// isPattern reports whether the argument of `felix sub` is meant as a pattern. It includes the NATS
// wildcard >, so that the error explains the syntax of patterns.
func isPattern(argument string) bool { return strings.ContainsAny(argument, "*>") }

// subscribeToPattern opens a pattern subscription and prints its records.
func (a *app) subscribeToPattern(cmd *cobra.Command, o subOptions) error {
	for _, flag := range []string{"shard", "last", "until-end"} {
		if cmd.Flags().Changed(flag) {
			return usageError(cmd, fmt.Sprintf("--%s needs the name of one stream, but %q is a pattern", flag, o.stream))
		}
	}
	if o.hasStartOffset {
		return usageError(cmd, "an offset needs the name of one stream; with a pattern, use latest, earliest or a time")
	}
	ctx := cmd.Context()
	c, err := a.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	options := []client.PatternOption{o.startOption()}
	if cmd.Flags().Changed("max-shards") {
		options = append(options, client.MaxShards(o.maxShards))
	}
	sub, err := c.SubscribePattern(ctx, o.stream, options...)
	if err == nil {
		defer sub.Close()
		err = a.runWithBufferedOutput(ctx, func(ctx context.Context, out *autoFlushWriter) error {
			return a.printRecords(ctx, sub.All(ctx), o, out)
		})
	}
	if errors.Is(err, client.ErrTooManyShards) {
		return &userError{
			exitFailure, fmt.Sprintf("the pattern %q is too broad", o.stream),
			fmt.Sprintf("the matching streams have more than %s", pluralize(o.maxShards, "shard")),
			"use a narrower pattern, or raise --max-shards and the broker's max_subscriptions_per_conn",
		}
	}
	return err
}
