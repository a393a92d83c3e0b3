package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"felix/broker/api"
	"felix/broker/rest"
	"felix/client"
	"felix/netio/wire"
)

// cacheTableCells returns the table cells of a cache: name, shards, values, counters, size, storage
// and display name.
func cacheTableCells(c api.Cache) []string {
	contents := []string{"-", "-", "-"}
	if h := c.Contents; h != nil {
		contents = []string{humanize.Comma(int64(h.Values)), humanize.Comma(int64(h.Counters)), formatBytes(h.Bytes)}
	}
	storage := formatStorage(api.Stream{Durable: c.Durable, FsyncMode: c.FsyncMode})
	return append(append([]string{c.Cache, strconv.Itoa(int(c.Shards))}, contents...), storage, c.DisplayName)
}

func (a *app) cacheCommand() *cobra.Command {
	keys := collectionCommand("keys", "List or remove the keys of a cache",
		a.cacheKeysListCommand(), a.cacheKeysRemoveCommand())
	return parentCommand("cache", "Read, write, watch and manage caches",
		a.cacheGetCommand(), a.cachePutCommand(), keys, a.cacheWatchCommand(),
		a.cacheCreateCommand(), a.cacheListCommand(), a.cacheShowCommand(), a.cacheRemoveCommand())
}

func (a *app) cacheRemoveCommand() *cobra.Command {
	cmd := a.removeResourceCommand("cache", "values and counters")
	cmd.Long = "Remove a whole cache with all its values and counters. To remove one key, use felix cache keys rm."
	requireName := cmd.Args
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) == 2 {
			p := usageError(cmd, "this command removes a whole cache, and takes no key")
			p.hint = "`felix cache keys rm --help`"
			return p
		}
		return requireName(cmd, args)
	}
	return cmd
}

func (a *app) cacheCreateCommand() *cobra.Command {
	var shards uint32
	var memory bool
	var fsync, title string
	cmd := a.resourceSubcommand("cache", "create NAME", "Create a cache", func(cmd *cobra.Command, name string) error {
		body := map[string]any{"cache": name, "shards": shards, "durable": !memory, "display_name": title}
		if fsync != "" {
			body["fsync_mode"] = fsync
		}
		var created api.Cache
		text, err := a.createResource(cmd.Context(), a.newAdminClient(cmd, writeAccess), "cache", name, body, &created)
		if err != nil {
			return err
		}
		return a.printDataOrText(created, "%s (%s, %s)\n",
			text, pluralize(int(created.Shards), "shard"), cacheTableCells(created)[5])
	})
	cmd.Long = "Create a cache. A missing tenant or namespace is created too."
	flags := cmd.Flags()
	flags.Uint32Var(&shards, "shards", 1, "number of shards; cannot be changed later")
	flags.BoolVar(&memory, "memory", false, "keep values in memory only; they are lost when the broker stops")
	flags.StringVar(&fsync, "fsync", "",
		"when writes are synced to disk: on_commit, periodic or none (default: the broker's fsync_mode)")
	flags.StringVar(&title, "display-name", "", "human-readable name")
	return cmd
}

func (a *app) cacheListCommand() *cobra.Command {
	cmd := listCommand("List the caches in the namespace", func(cmd *cobra.Command, _ []string) error {
		c := a.newAdminClient(cmd, readAccess)
		all, err := c.list(cmd.Context(), rest.ListCaches.At(a.tenant, a.namespace))
		if err != nil {
			return explainRejection(err, "cannot list caches", "cache", "")
		}
		emptyMessage := fmt.Sprintf("No caches in namespace %s of tenant %s at %s. "+
			"Create one: `felix cache create sessions`", a.namespace, a.tenant, c.brokerAddr)
		head := []string{"CACHE", "SHARDS", "VALUES", "COUNTERS", "SIZE", "STORAGE", "DISPLAY NAME"}
		return printList(a, cmd, all, emptyMessage, head, 1, cacheTableCells)
	})
	cmd.Annotations[outputFormatsAnnotation] = listOutputFormats
	return cmd
}

func (a *app) cacheShowCommand() *cobra.Command {
	const short = "Show a cache's settings and size"
	return a.resourceSubcommand("cache", "show NAME", short, func(cmd *cobra.Command, name string) error {
		c := a.newAdminClient(cmd, readAccess)
		var found api.Cache
		if err := a.getResource(cmd.Context(), c, "cache", name, &found); err != nil {
			return err
		}
		if a.isStructuredOutput() {
			return a.printStructured(found)
		}
		t := cacheTableCells(found)
		return printTable(a.stdout, nil, [][]string{
			{"cache", t[0]}, {"broker", c.brokerAddr}, {"namespace", a.namespace}, {"tenant", a.tenant},
			{"shards", t[1]}, {"values", t[2]}, {"counters", t[3]}, {"size", t[4]},
			{"storage", t[5]}, {"display name", t[6]},
		})
	})
}

// A cacheEntry is the JSON output for a cache value or a change to it.
type cacheEntry struct {
	Cache       string    `json:"cache"`
	Key         string    `json:"key"`
	Value       *string   `json:"value"` // null if the key is absent or ValueBase64 holds the value
	ValueBase64 []byte    `json:"value_base64,omitempty"`
	Version     *uint64   `json:"version,omitempty"`
	Expires     time.Time `json:"expires,omitzero"`
}

func newCacheEntry(cache, key string, value []byte, version client.Offset) cacheEntry {
	v := cacheEntry{Cache: cache, Key: key}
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

// cacheClientCommand returns a command that connects to the broker's client port and calls run with
// the cache named by the first argument. formats lists the supported output formats, the default
// first.
func (a *app) cacheClientCommand(use, short string, args cobra.PositionalArgs, formats string,
	run func(cmd *cobra.Command, c *client.Cache, args []string) error,
) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Args: args,
		Annotations: map[string]string{outputFormatsAnnotation: formats}, ValidArgsFunction: a.resourceNameCompleter("cache"),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			defer c.Close()
			if cmd.Annotations[createsCacheAnnotation] == "" {
				if err := a.checkCacheExists(cmd, c, args[0]); err != nil {
					return err
				}
				return run(cmd, c.Cache(args[0]), args)
			}
			reportCreated, err := a.checkAutoCreate(cmd, "cache", args[0])
			if err != nil {
				return err
			}
			err = run(cmd, c.Cache(args[0]), args)
			if err == nil {
				reportCreated()
			}
			return err
		},
	}
}

// createsCacheAnnotation marks a cacheClientCommand that may create its cache.
const createsCacheAnnotation = "creates-cache"

// allowCacheCreation lets a cacheClientCommand create a missing cache, and adds that to its help.
func allowCacheCreation(cmd *cobra.Command) {
	cmd.Annotations[createsCacheAnnotation] = "true"
	cmd.Long += "\nA missing cache is created, unless the broker's auto_create setting is off."
}

// checkCacheExists returns an error if the cache does not exist, because the client would treat it as empty.
// It prefers the admin listener, whose errors have more detail.
func (a *app) checkCacheExists(cmd *cobra.Command, c *client.Client, name string) error {
	ctx, cancel := context.WithTimeout(cmd.Context(), time.Second)
	defer cancel()
	err := a.getResource(ctx, a.newAdminClient(cmd, readAccess), "cache", name, nil)
	if p, ok := errors.AsType[*userError](err); err == nil || ok && p.exitCode == exitNotFound {
		return err
	}
	exists, err := c.Cache(name).Exists(cmd.Context())
	if err != nil || exists {
		return err
	}
	return &userError{
		exitNotFound, fmt.Sprintf("cache %q was not found", name), "it was never created, or it was deleted",
		"`felix cache ls`",
	}
}

func (a *app) cacheGetCommand() *cobra.Command {
	return a.cacheClientCommand("get CACHE KEY", "Print the value of a key",
		requireArgCount(2, 2, "a cache and a key"), "raw json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			value, version, err := c.Get(cmd.Context(), args[1])
			switch {
			case err != nil:
				return err
			case value == nil:
				return &userError{
					exitNotFound, fmt.Sprintf("key %q was not found", args[1]),
					fmt.Sprintf("it was never written to cache %q, or it was deleted or has expired", args[0]),
					"`felix cache keys ls " + args[0] + "`",
				}
			case a.outputFormat != "raw":
				return a.printStructured(newCacheEntry(args[0], args[1], value, version))
			}
			return a.printRaw(value)
		})
}

func (a *app) cachePutCommand() *cobra.Command {
	var ttl time.Duration
	var absent bool
	var version uint64
	cmd := a.cacheClientCommand("put CACHE KEY [VALUE]", "Set the value of a key",
		requireArgCount(2, 3, "a cache, a key and a value"), "table json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			conditional := cmd.Flags().Changed("if-version")
			if absent && conditional {
				return usageError(cmd, "--if-absent and --if-version cannot be combined")
			}
			ctx, key, value := cmd.Context(), args[1], []byte(nil)
			if len(args) == 3 {
				value = []byte(args[2])
			} else {
				var err error
				value, err = io.ReadAll(io.LimitReader(a.stdin, wire.MaxFrameBytes))
				if err != nil {
					return err
				}
			}
			result := struct {
				Cache   string  `json:"cache"`
				Key     string  `json:"key"`
				Version *uint64 `json:"version,omitempty"`
			}{Cache: args[0], Key: key}
			if absent || conditional {
				expected := client.Offset(version)
				if !conditional {
					expected = client.Absent
				}
				currentVersion, ok, err := c.PutIf(ctx, key, value, ttl, expected)
				if err != nil {
					return err
				}
				if !ok {
					return putConflictError(args, currentVersion)
				}
				result.Version = new(uint64(currentVersion))
			} else if err := c.Put(ctx, key, value, ttl); err != nil {
				return err
			}
			return a.printDataOrText(result, "put %s under %s in cache %s\n", formatBytes(int64(len(value))), key, args[0])
		})
	cmd.Long = "Set a key to VALUE, or to all of standard input if VALUE is omitted. An existing value is replaced."
	allowCacheCreation(cmd)
	cmd.Example = "  felix cache put sessions alice '{\"cart\":3}' --ttl 30m\n" +
		"  felix cache put locks import $HOSTNAME --if-absent --ttl 1m"
	flags := cmd.Flags()
	flags.DurationVar(&ttl, "ttl", 0, "time to live, such as 30m (default: no expiry)")
	flags.BoolVar(&absent, "if-absent", false, "write only if the key does not exist")
	flags.Uint64Var(&version, "if-version", 0, "write only if the value has this version, as shown by get -o json")
	return cmd
}

// putConflictError describes a conditional put whose condition failed. currentVersion is
// client.Absent if the key does not exist.
func putConflictError(args []string, currentVersion client.Offset) error {
	p := &userError{
		exitConflict, fmt.Sprintf("key %q was not written", args[1]), "the key does not exist",
		"retry with --if-absent instead of --if-version",
	}
	if currentVersion != client.Absent {
		p.cause = fmt.Sprintf("the key exists with version %d", currentVersion)
		p.hint = fmt.Sprintf("`felix cache get %s %s`", args[0], shellQuote(args[1]))
	}
	return p
}

func (a *app) cacheKeysRemoveCommand() *cobra.Command {
	return a.cacheClientCommand("rm CACHE KEY", "Remove one key from a cache",
		requireArgCount(2, 2, "a cache and a key"), "table json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			deleted, err := deleteCacheKey(cmd.Context(), c, args[1])
			if err != nil {
				return err
			}
			text := "deleted %s from cache %s\n"
			if !deleted {
				text = "key %s does not exist in cache %s\n"
			}
			return a.printDataOrText(struct {
				Deleted bool `json:"deleted"`
			}{deleted}, text, args[1], args[0])
		})
}

// deleteCacheKey deletes a key and reports whether it existed. The result of Cache.Delete does not distinguish an
// absent value from an unreadable value. A key in a corrupt shard may have existed, and counts as deleted.
func deleteCacheKey(ctx context.Context, c *client.Cache, key string) (deleted bool, err error) {
	_, version, err := c.Get(ctx, key)
	if errors.Is(err, client.ErrForbidden) {
		version, deleted, err = c.DeleteIf(ctx, key, client.Absent) // The mismatch returns the current version.
	}
	for err == nil && !deleted && version != client.Absent {
		version, deleted, err = c.DeleteIf(ctx, key, version)
	}
	if errors.Is(err, client.ErrStorage) {
		_, err = c.Delete(ctx, key)
		return err == nil, err
	}
	return deleted, err
}

func (a *app) cacheKeysListCommand() *cobra.Command {
	var prefix string
	cmd := a.cacheClientCommand("ls CACHE", "List the keys of a cache", requireArgCount(1, 1, "a cache"), "raw json",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			return a.runWithBufferedOutput(cmd.Context(), func(ctx context.Context, out *autoFlushWriter) error {
				for key, err := range c.Keys(ctx, prefix) {
					if err == nil && a.outputFormat == "json" {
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
	cmd.Flags().StringVar(&prefix, "prefix", "", "list only keys with this prefix")
	return cmd
}

func (a *app) cacheWatchCommand() *cobra.Command {
	var o client.WatchOptions
	var maxChanges int
	cmd := a.cacheClientCommand("watch CACHE [KEY]", "Print changes to a cache as they happen",
		requireArgCount(1, 2, "a cache and a key"), "raw json",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			if len(args) == 2 {
				o.Key = args[1]
			}
			return a.runWithBufferedOutput(cmd.Context(), func(ctx context.Context, out *autoFlushWriter) error {
				printed := 0
				for change, err := range c.Watch(ctx, o) {
					if gap, ok := errors.AsType[*client.GapError](err); ok {
						fmt.Fprintf(a.stderr, "felix: missed changes in shard %d; its current values follow, "+
							"and keys that are not listed were deleted\n", gap.Shard)
						continue
					}
					switch {
					case err != nil:
					case change.Synced:
						continue
					case a.outputFormat == "json":
						v := newCacheEntry(args[0], change.Key, change.Value, change.Offset)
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
					printed++
					if printed == maxChanges {
						return nil
					}
				}
				return nil
			})
		})
	cmd.Example = "  felix cache watch sessions alice\n  felix cache watch sessions --prefix eu- --retained -o json"
	flags := cmd.Flags()
	flags.StringVar(&o.Prefix, "prefix", "", "watch only keys with this prefix")
	flags.BoolVar(&o.Retained, "retained", false, "print the current values first")
	flags.IntVar(&maxChanges, "count", 0, "exit after this many changes")
	return cmd
}

func (a *app) counterCommand() *cobra.Command {
	get := a.cacheClientCommand("get CACHE KEY", "Print the value of a counter", requireArgCount(2, 2, "a cache and a key"), "raw json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			sum, ok, err := c.Counter(cmd.Context(), args[1])
			if err == nil && !ok {
				err = &userError{
					exitNotFound, fmt.Sprintf("counter %q was not found", args[1]),
					fmt.Sprintf("it was never incremented in cache %q, or it was deleted or has expired", args[0]),
					fmt.Sprintf("`felix counter add %s %s`", args[0], shellQuote(args[1])),
				}
			}
			if err != nil {
				return err
			}
			return a.printCounter(args, sum)
		})
	var ttl time.Duration
	add := a.cacheClientCommand("add CACHE KEY [NUMBER]", "Add to a counter and print its new value",
		requireArgCount(2, 3, "a cache, a key and a number"), "raw json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			delta := int64(1)
			if len(args) == 3 {
				var err error
				delta, err = strconv.ParseInt(args[2], 10, 64)
				if err != nil {
					return usageError(cmd, fmt.Sprintf("%q is not a 64-bit integer", args[2]))
				}
			}
			sum, err := c.Add(cmd.Context(), args[1], delta, ttl)
			if err != nil {
				return err
			}
			return a.printCounter(args, sum)
		})
	add.Long = "Add NUMBER, or 1 if it is omitted, to a counter, and print the new value."
	allowCacheCreation(add)
	add.Example = "  felix counter add visits home\n  felix counter add stock apples -- -12\n" +
		"  felix counter add requests alice --ttl 1m"
	add.Flags().DurationVar(&ttl, "ttl", 0, "time to live of a counter that has no expiry yet, such as 1m (default: no expiry)")
	return parentCommand("counter", "Read, update, list and remove the counters in a cache",
		add, get, a.counterListCommand(), a.counterRemoveCommand())
}

func (a *app) counterListCommand() *cobra.Command {
	var prefix string
	cmd := a.cacheClientCommand("ls CACHE", "List the counters of a cache with their values",
		requireArgCount(1, 1, "a cache"), "raw json",
		func(cmd *cobra.Command, c *client.Cache, args []string) error {
			return a.runWithBufferedOutput(cmd.Context(), func(ctx context.Context, out *autoFlushWriter) error {
				for counter, err := range c.Counters(ctx, prefix) {
					if err == nil {
						err = a.printListedCounter(out, counter)
					}
					if err != nil {
						return err
					}
				}
				return nil
			})
		})
	cmd.Flags().StringVar(&prefix, "prefix", "", "list only counters whose keys have this prefix")
	return cmd
}

func (a *app) printListedCounter(out io.Writer, c client.CounterEntry) error {
	if a.outputFormat == "json" {
		return newJSONEncoder(out).Encode(struct {
			Key           string    `json:"key"`
			Value         int64     `json:"value"`
			Expires       time.Time `json:"expires,omitzero"`
			PossiblyStale bool      `json:"possibly_stale,omitempty"`
		}{c.Key, c.Value, c.Expires, c.PossiblyStale})
	}
	note := ""
	if c.PossiblyStale {
		note = " (possibly stale)"
	}
	_, err := fmt.Fprintf(out, "%s = %d%s\n", c.Key, c.Value, note)
	return err
}

func (a *app) counterRemoveCommand() *cobra.Command {
	var prefix string
	cmd := a.cacheClientCommand("rm CACHE [KEY]", "Remove a counter, or all counters with a prefix",
		requireArgCount(1, 2, "a cache and a key"), "table json yaml",
		func(cmd *cobra.Command, c *client.Cache, args []string) (err error) {
			hasKey := len(args) == 2
			if hasKey == cmd.Flags().Changed("prefix") {
				return usageError(cmd, "give either a key or --prefix")
			}
			var result struct {
				Deleted int `json:"deleted"`
			}
			if hasKey {
				var existed bool
				_, existed, err = c.DeleteCounter(cmd.Context(), args[1])
				if existed {
					result.Deleted = 1
				}
			} else {
				result.Deleted, err = a.deleteCountersWithPrefix(cmd, c, args[0], prefix)
			}
			if err != nil {
				return err
			}
			return a.printDataOrText(result, "deleted %s from cache %s\n", pluralize(result.Deleted, "counter"), args[0])
		})
	cmd.Example = "  felix counter rm visits home\n  felix counter rm requests --prefix 2026-11-"
	cmd.Flags().StringVar(&prefix, "prefix", "", "remove all counters whose keys have this prefix")
	return addYesFlag(cmd)
}

// concurrentCounterDeletes is the number of deletes in flight, which lets them share disk syncs.
const concurrentCounterDeletes = 128

// deleteCountersWithPrefix deletes the counters whose keys start with prefix, and returns their number. It deletes only
// the counters that it has counted for the confirmation.
func (a *app) deleteCountersWithPrefix(cmd *cobra.Command, c *client.Cache, cache, prefix string) (int, error) {
	ctx := cmd.Context()
	var keys []string
	for counter, err := range c.Counters(ctx, prefix) {
		if err != nil {
			return 0, err
		}
		keys = append(keys, counter.Key)
	}
	if len(keys) > 0 && !skipsConfirmation(cmd) {
		effect := fmt.Sprintf("This deletes %s of cache %s.", pluralize(len(keys), "counter"), cache)
		if err := a.confirmEffect(cmd, cache, effect); err != nil {
			return 0, err
		}
	}
	var deleted atomic.Int64
	deletes, deleteCtx := errgroup.WithContext(ctx)
	deletes.SetLimit(concurrentCounterDeletes)
	for _, key := range keys {
		if deleteCtx.Err() != nil {
			break
		}
		deletes.Go(func() error {
			_, existed, err := c.DeleteCounter(deleteCtx, key)
			if err == nil && existed {
				deleted.Add(1)
			}
			return err
		})
	}
	err := deletes.Wait()
	return int(deleted.Load()), cmp.Or(context.Cause(ctx), err)
}

func (a *app) printCounter(args []string, sum int64) error {
	if a.outputFormat == "raw" {
		_, err := fmt.Fprintln(a.stdout, sum)
		return err
	}
	return a.printStructured(struct {
		Cache string `json:"cache"`
		Key   string `json:"key"`
		Value int64  `json:"value"`
	}{args[0], args[1], sum})
}
