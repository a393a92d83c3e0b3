package client

import (
	"context"
	"iter"

	"felix/netio/wire"
	"felix/wal/record"
)

// A ListedStream describes a stream that [Client.ListStreams] has found.
type ListedStream struct {
	Name        string
	Shards      uint32 // number of shards
	Incarnation Incarnation
	InMemory    bool // see StreamOptions
}

// ListStreams iterates over the streams of the client's namespace that match a pattern and that the
// caller may subscribe to, in the order of their names. The pattern "*" matches all streams; see
// [Client.SubscribePattern] for the syntax.
//
// The iterator fetches 256 streams at a time, and blocks until the broker responds or the context ends.
// It yields every stream that exists during the whole iteration exactly once. An error is yielded with a
// zero ListedStream and ends the iteration. It is ErrInvalid for an invalid pattern, ErrForbidden if the
// caller has no permission to subscribe in the namespace, and ErrUnavailable if a cluster has no quorum.
func (c *Client) ListStreams(ctx context.Context, pattern string) iter.Seq2[ListedStream, error] {
	selection := wire.StreamPattern{TenantID: c.config.tenant, Namespace: c.config.namespace, Pattern: pattern}
	return c.listStreams(ctx, retryIdempotent, "list streams", selection)
}

// listStreams implements ListStreams. It retries the request for each page according to mode.
func (c *Client) listStreams(
	ctx context.Context, mode retryMode, op string, selection wire.StreamPattern,
) iter.Seq2[ListedStream, error] {
	pattern := selection.Pattern
	return func(yield func(ListedStream, error) bool) {
		if err := record.CheckPattern(pattern); err != nil {
			yield(ListedStream{}, invalidf(op, pattern, "%v", err))
			return
		}
		request := &wire.StreamList{StreamPattern: selection}
		for more := true; more; {
			page, err := retry(c, ctx, mode, op, pattern, func(ctx context.Context) (*wire.StreamPage, error) {
				conn, err := c.entry().getConn(ctx)
				if err != nil {
					return nil, err
				}
				m, err := conn.query(ctx, op, pattern, request)
				return expectResponse[*wire.StreamPage](op, pattern, m, err)
			})
			if err != nil {
				yield(ListedStream{}, err)
				return
			}
			for _, s := range page.Streams {
				request.After = s.Name
				if !yield(ListedStream(s), nil) {
					return
				}
			}
			more = page.More
		}
	}
}

// A listWaiter waits for changes of a list of streams. It has a control stream of its own, because a long
// poll must not count as a stalled query. It is not safe for concurrent use.
type listWaiter struct {
	conn   *conn
	stream *frameStream // nil before the first wait and after a failure
}

// wait blocks until the digest of the selected streams may differ from the digest in the request.
func (w *listWaiter) wait(ctx context.Context, c *Client, request *wire.StreamListWait) error {
	const op = "subscribe"
	ctx, cancel := context.WithTimeout(ctx, wire.MaxStreamListWait+routeRefreshInterval)
	defer cancel()
	conn, err := c.entry().getConn(ctx)
	if err != nil {
		return err
	}
	if w.stream == nil || w.conn != conn {
		w.close()
		w.conn = conn
		w.stream, err = conn.openControlStream(ctx, 0)
		if err != nil {
			return err
		}
	}
	defer w.stream.abortOnInterrupt()()
	w.stream.Write(wire.AppendMessage(nil, request)) // the read below reports a failure
	m, err := conn.roundTrip(ctx, w.stream, nil)
	_, err = conn.checkResponse(ctx, op, request.Pattern, m, err)
	if err != nil {
		w.close()
	}
	return err
}

func (w *listWaiter) close() {
	if w.stream != nil {
		w.stream.abort()
		w.stream = nil
	}
}
