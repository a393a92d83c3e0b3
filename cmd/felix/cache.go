package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/client"
	"felix/netio/wire"
)

func cacheTexts(c api.Cache) []string {
	held := []string{"-", "-", "-"}
	if h := c.Contents; h != nil {
		held = []string{humanize.Comma(int64(h.Values)), humanize.Comma(int64(h.Counters)), bytesText(h.Bytes)}
	}
	storage := storageText(api.Stream{Durable: c.Durable, FsyncMode: c.FsyncMode})
	return append(append([]string{c.Cache, strconv.Itoa(int(c.Shards))}, held...), storage, c.DisplayName)
}

func (a *app) cacheCommand() *cobra.Command {
	return group("cache", "Read, write and watch the values of caches, and look after caches", a.cacheGetCommand(), a.cachePutCommand(),
		a.cacheDeleteCommand(), a.cacheKeysCommand(), a.cacheWatchCommand(), a.cacheCreateCommand(), a.cacheListCommand(), a.cacheInfoCommand(),
		a.removeCommand("cache", "values and counters"))
}

func (a *app) cacheCreateCommand() *cobra.Command {
	var shards uint32
	var memory bool
	var fsync, title string
	cmd := a.onNamed("cache", "create NAME", "Create a cache", func(cmd *cobra.Command, name string) error {
		body := map[string]any{"cache": name, "shards": shards, "durable": !memory, "display_name": title}
		if fsync != "" {
			body["fsync_mode"] = fsync
		}
		var made api.Cache
		text, err := a.create(cmd.Context(), a.adminClient(cmd, writes), "cache", name, body, &made)
		if err != nil {
			return err
		}
		return a.print(made, "%s (%s, %s)\n", text, count(int(made.Shards), "shard"), cacheTexts(made)[5])
	})
	flags := cmd.Flags()
	flags.Uint32Var(&shards, "shards", 1, "number of shards, fixed for life")
	flags.BoolVar(&memory, "memory", false, "keep values in memory; they are gone with the process")
	flags.StringVar(&fsync, "fsync", "", "what an answer to a write waits for: on_commit, periodic or none (default the broker's fsync_mode)")
	flags.StringVar(&title, "display-name", "", "name for people")
	return cmd
}

func (a *app) cacheListCommand() *cobra.Command {
	var noHeaders bool
	cmd := &cobra.Command{
		Use:         "ls",
		Aliases:     []string{"list"},
		Short:       "List the caches of the namespace",
		Args:        withArgs(0, 0, "no arguments"),
		Annotations: map[string]string{outputs: lists},
		RunE: func(cmd *cobra.Command, _ []string) error {
			c := a.adminClient(cmd, reads)
			all, err := listAll[api.Cache](cmd.Context(), c, a.named("cache"), url.Values{})
			if err != nil {
				return explainRefusal(err, "the caches cannot be listed", "cache", "")
			}
			if len(all) == 0 && !a.asData() {
				_, err := fmt.Fprintf(a.stderr, "No caches in namespace %s of tenant %s at %s. Create one: `felix cache create sessions`\n", a.namespace, a.tenant, c.at)
				return err
			}
			return printList(a, all, []string{"CACHE", "SHARDS", "VALUES", "COUNTERS", "SIZE", "STORAGE", "DISPLAY NAME"}, 1, noHeaders, cacheTexts)
		},
	}
	cmd.Flags().BoolVar(&noHeaders, "no-headers", false, "leave the heading out")
	return cmd
}

func (a *app) cacheInfoCommand() *cobra.Command {
	return a.onNamed("cache", "info NAME", "Show a cache", func(cmd *cobra.Command, name string) error {
		c := a.adminClient(cmd, reads)
		var found api.Cache
		if err := a.get(cmd.Context(), c, "cache", name, &found); err != nil {
			return err
		}
		if a.asData() {
			return a.printData(found)
		}
		t := cacheTexts(found)
		return printTable(a.stdout, nil, [][]string{{"cache", t[0]}, {"broker", c.at}, {"namespace", a.namespace}, {"tenant", a.tenant},
			{"shards", t[1]}, {"values", t[2]}, {"counters", t[3]}, {"size", t[4]}, {"storage", t[5]}, {"display name", t[6]}})
	})
}

// A cached is the JSON of a value, or of a change of one.
type cached struct {
	Cache       string    `json:"cache"`
	Key         string    `json:"key"`
	Value       *string   `json:"value"` // null: there is none, or it is no UTF-8 and in ValueBase64
	ValueBase64 []byte    `json:"value_base64,omitempty"`
	Version     *uint64   `json:"version,omitempty"`
	Expires     time.Time `json:"expires,omitzero"`
}

func newCached(cache, key string, value []byte, version client.Offset) cached {
	v := cached{Cache: cache, Key: key}
	if version != client.Absent {
		v.Version = new(uint64(version))
	}
	switch {
	case value == nil:
	case utf8.Valid(value):
		v.Value = new(string(value))
	default:
		v.ValueBase64 = value
	}
	return v
}

// onKeys is a command on the keys of a cache, which talks to the broker with package client.
func (a *app) onKeys(use, short string, args cobra.PositionalArgs, formats string,
	run func(cmd *cobra.Command, c *client.Cache, args []string) error,
) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Args: args, Annotations: map[string]string{outputs: formats}, ValidArgsFunction: a.complete("cache"),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			defer c.Close()
			used, err := a.firstUse(cmd, "cache", args[0])
			if err != nil {
				return err
			}
			if err = run(cmd, c.Cache(args[0]), args); err == nil {
				used()
			}
			return err
		},
	}
}

func (a *app) cacheGetCommand() *cobra.Command {
	return a.onKeys("get CACHE KEY", "Print the value under a key", withArgs(2, 2, "a cache and a key"), "raw json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			value, version, err := c.Get(cmd.Context(), args[1])
			switch {
			case err != nil:
				return err
			case value == nil:
				return &problem{exitNotFound, fmt.Sprintf("there is no value under %q", args[1]),
					fmt.Sprintf("nothing was put there in cache %q, or it was deleted or has expired", args[0]), "`felix cache keys " + args[0] + "`"}
			case a.output != "raw":
				return a.printData(newCached(args[0], args[1], value, version))
			}
			return a.printRaw(value)
		})
}

func (a *app) cachePutCommand() *cobra.Command {
	var ttl time.Duration
	var absent bool
	var version uint64
	cmd := a.onKeys("put CACHE KEY [VALUE]", "Put a value under a key", withArgs(2, 3, "a cache, a key and a value"), "table json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			conditional := cmd.Flags().Changed("if-version")
			if absent && conditional {
				return usage(cmd, "a value that is absent has no version; leave --if-absent or --if-version out")
			}
			ctx, key, value := cmd.Context(), args[1], []byte(nil)
			if len(args) == 3 {
				value = []byte(args[2])
			} else {
				var err error
				if value, err = io.ReadAll(io.LimitReader(a.stdin, wire.MaxFrameBytes)); err != nil {
					return err
				}
			}
			said := struct {
				Cache   string  `json:"cache"`
				Key     string  `json:"key"`
				Version *uint64 `json:"version,omitempty"`
			}{Cache: args[0], Key: key}
			if absent || conditional {
				expected := client.Offset(version)
				if !conditional {
					expected = client.Absent
				}
				now, ok, err := c.PutIf(ctx, key, value, ttl, expected)
				if err != nil {
					return err
				}
				if !ok {
					return changedMeanwhile(args, now)
				}
				said.Version = new(uint64(now))
			} else if err := c.Put(ctx, key, value, ttl); err != nil {
				return err
			}
			return a.print(said, "put %s under %s in cache %s\n", bytesText(int64(len(value))), key, args[0])
		})
	cmd.Long = "Put puts VALUE, or without it all of standard input, under a key. What was there is replaced."
	cmd.Example = "  felix cache put sessions alice '{\"cart\":3}' --ttl 30m\n  felix cache put locks import $HOSTNAME --if-absent --ttl 1m"
	flags := cmd.Flags()
	flags.DurationVar(&ttl, "ttl", 0, "how long the value lives, such as 30m (default until it is deleted)")
	flags.BoolVar(&absent, "if-absent", false, "only if there is no value")
	flags.Uint64Var(&version, "if-version", 0, "only if the value has this version, which get -o json shows")
	return cmd
}

// changedMeanwhile says that the condition of a put did not hold.
func changedMeanwhile(args []string, now client.Offset) error {
	p := &problem{exitConflict, fmt.Sprintf("nothing was put under %q", args[1]), "there is no value any more",
		"the same command with --if-absent in the place of --if-version"}
	if now != client.Absent {
		p.why, p.next = fmt.Sprintf("the value there has version %d", now), fmt.Sprintf("`felix cache get %s %s`", args[0], quoted(args[1]))
	}
	return p
}

func (a *app) cacheDeleteCommand() *cobra.Command {
	cmd := a.onKeys("del CACHE KEY", "Delete a key", withArgs(2, 2, "a cache and a key"), "table json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			old, err := c.Delete(cmd.Context(), args[1])
			if err != nil {
				return err
			}
			text := "deleted %s from cache %s\n"
			if old == nil {
				text = "there was no %s in cache %s\n"
			}
			return a.print(struct {
				Deleted bool `json:"deleted"`
			}{old != nil}, text, args[1], args[0])
		})
	cmd.Aliases = []string{"delete"}
	return cmd
}

func (a *app) cacheKeysCommand() *cobra.Command {
	var prefix string
	cmd := a.onKeys("keys CACHE", "List the keys of a cache", withArgs(1, 1, "a cache"), "raw json",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			return a.flowing(cmd.Context(), func(ctx context.Context, out *lateWriter) error {
				for key, err := range c.Keys(ctx, prefix) {
					if err == nil && a.output == "json" {
						err = newJSONEncoder(out).Encode(struct {
							Key string `json:"key"`
						}{key})
					} else if err == nil {
						_, err = fmt.Fprintln(out, key)
					}
					if err != nil {
						return err
					}
				}
				return nil
			})
		})
	cmd.Flags().StringVar(&prefix, "prefix", "", "only keys that begin so")
	return cmd
}

func (a *app) cacheWatchCommand() *cobra.Command {
	var o client.WatchOptions
	var most int
	cmd := a.onKeys("watch CACHE [KEY]", "Print changes as they come", withArgs(1, 2, "a cache and a key"), "raw json",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			if len(args) == 2 {
				o.Key = args[1]
			}
			return a.flowing(cmd.Context(), func(ctx context.Context, out *lateWriter) error {
				printed := 0
				for change, err := range c.Watch(ctx, o) {
					if gap, ok := errors.AsType[*client.GapError](err); ok {
						fmt.Fprintf(a.stderr, "felix: missed changes of shard %d; its values follow, and what is not among them was deleted\n", gap.Shard)
						continue
					}
					switch {
					case err != nil:
					case change.Synced:
						continue
					case a.output == "json":
						v := newCached(args[0], change.Key, change.Value, change.Offset)
						v.Expires = change.Expires
						err = newJSONEncoder(out).Encode(v)
					case change.Value == nil:
						_, err = fmt.Fprintf(out, "%s deleted\n", change.Key)
					default:
						_, err = fmt.Fprintf(out, "%s = %s\n", change.Key, change.Value)
					}
					if err != nil {
						return err
					}
					if printed++; printed == most {
						return nil
					}
				}
				return nil
			})
		})
	cmd.Example = "  felix cache watch sessions alice\n  felix cache watch sessions --prefix eu- --retained -o json"
	flags := cmd.Flags()
	flags.StringVar(&o.Prefix, "prefix", "", "only keys that begin so")
	flags.BoolVar(&o.Retained, "retained", false, "print the values that there are first")
	flags.IntVar(&most, "count", 0, "end after this many changes")
	return cmd
}

func (a *app) counterCommand() *cobra.Command {
	get := a.onKeys("get CACHE KEY", "Print a counter", withArgs(2, 2, "a cache and a key"), "raw json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			sum, ok, err := c.Counter(cmd.Context(), args[1])
			if err == nil && !ok {
				err = &problem{exitNotFound, fmt.Sprintf("there is no counter under %q", args[1]),
					fmt.Sprintf("nothing was ever added to it in cache %q", args[0]), fmt.Sprintf("`felix counter add %s %s`", args[0], quoted(args[1]))}
			}
			if err != nil {
				return err
			}
			return a.printSum(args, sum)
		})
	add := a.onKeys("add CACHE KEY [NUMBER]", "Add to a counter, and print the sum", withArgs(2, 3, "a cache, a key and a number"), "raw json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			delta := int64(1)
			if len(args) == 3 {
				var err error
				if delta, err = strconv.ParseInt(args[2], 10, 64); err != nil {
					return usage(cmd, fmt.Sprintf("%q is not a whole number of 64 bits", args[2]))
				}
			}
			sum, err := c.Add(cmd.Context(), args[1], delta)
			if err != nil {
				return err
			}
			return a.printSum(args, sum)
		})
	add.Example = "  felix counter add visits home\n  felix counter add stock apples -- -12"
	return group("counter", "Count in a cache", add, get)
}

func (a *app) printSum(args []string, sum int64) error {
	if a.output == "raw" {
		_, err := fmt.Fprintln(a.stdout, sum)
		return err
	}
	return a.printData(struct {
		Cache string `json:"cache"`
		Key   string `json:"key"`
		Value int64  `json:"value"`
	}{args[0], args[1], sum})
}
