package admin

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"felix/broker/api"
	"felix/broker/internal/admin/httpdata"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/rest"
	"felix/wal/record"
)

// This file lists, redrives and discards dead letters. Their payloads are never truncated, and JSON can make a
// payload much larger, so a page is encoded while it is sent.

const (
	// maxDeadLetterPageBytes limits the total size of the payloads and keys in a page of dead letters.
	// The last item of a page may exceed the limit.
	maxDeadLetterPageBytes = 1 << 20
	// payloadPartBytes is how much of a payload is encoded at a time.
	payloadPartBytes = 8 << 10
)

// A storedDeadLetter is an item of a page before it is encoded.
type storedDeadLetter struct {
	service.DeadLetter
	record    *queuestate.DeadRecord // nil if the record cannot be read
	readError string                 // the reason why record is nil
}

// clearDeadLettersHandler returns a handler that redrives or discards, depending on op, one dead letter or all dead
// letters.
func clearDeadLettersHandler(
	op queue.AdminOp,
) func(*groupHandler, api.DeadLetterRequest) (api.DeadLetterResult, error) {
	return func(c *groupHandler, body api.DeadLetterRequest) (api.DeadLetterResult, error) {
		letters, err := c.requestedDeadLetters(&body)
		if err == nil && (len(letters) == 0 || !body.All) {
			err = c.checkExists()
		}
		if err != nil {
			return api.DeadLetterResult{}, err
		}
		count := func(_ context.Context, t *impact.Tally) error {
			for _, letter := range letters {
				t.AddDeadLetter(letter.Shard, letter.Offset)
			}
			t.RedrivesDeadLetters = op == queue.Redrive
			return nil
		}
		if err := c.review(count); err != nil {
			return api.DeadLetterResult{}, err
		}
		found, err := c.admin().ClearDeadLetters(c.r.Context(), op, letters)
		switch {
		case err != nil:
			return api.DeadLetterResult{}, err
		case found == 0 && !body.All:
			return api.DeadLetterResult{}, web.Invalidf("shard %d has no dead letter at offset %d; list them first",
				letters[0].Shard, *body.Offset)
		}
		return api.DeadLetterResult{AffectedCount: len(letters)}, nil
	}
}

// requestedDeadLetters returns the dead letters that a request names. A dead letter with a given offset may not exist.
func (c *groupHandler) requestedDeadLetters(body *api.DeadLetterRequest) ([]service.DeadLetter, error) {
	shards, err := c.selectShards(body.Shard)
	switch {
	case body.All == (body.Offset != nil):
		return nil, web.Invalidf("specify either the offset and shard of one dead letter, or all: true")
	case err != nil:
		return nil, err
	case body.All:
		return c.admin().DeadLetters(c.r.Context(), shards...)
	}
	letter := queuestate.DeadLetter{Offset: record.Offset(*body.Offset)}
	return []service.DeadLetter{{DeadLetter: letter, Shard: shards[0].Index()}}, nil
}

// listDeadLetters lists the dead letters of a group, sorted by shard and offset. It writes the
// response itself.
func (c *groupHandler) listDeadLetters(_ rest.None) (unused api.List[api.DeadLetter], _ error) {
	if err := c.service.AdmitRead(c.stream.Config.Tenant, c.principal); err != nil {
		return unused, err
	}
	all, err := c.admin().DeadLetters(c.r.Context(), c.stream.Shards()...)
	if err != nil {
		return unused, err
	}
	letters, more, err := selectDeadLetters(all, c.r.FormValue("cursor"))
	if err == nil && len(letters) == 0 {
		err = c.checkExists()
	}
	if err != nil {
		return unused, err
	}
	var count, pageBytes int
	err = c.readLimiter.Run(c.r, func(ctx context.Context) error {
		count, pageBytes = c.readDeadLetters(ctx, letters)
		if count == 0 {
			return ctx.Err()
		}
		return nil
	})
	if err != nil {
		return unused, err
	}
	nextCursor := ""
	if more || count < len(letters) {
		nextCursor = fmt.Sprintf("%d/%d", letters[count-1].Shard, letters[count-1].Offset)
	}
	release := c.r.Writer.HoldUnread(pageBytes)
	defer release()
	writeDeadLetters(c.r.Writer, letters[:count], nextCursor)
	return unused, nil
}

// selectDeadLetters returns up to catalog.DefaultPageSize dead letters that follow the cursor, without
// their records, and whether more follow.
func selectDeadLetters(all []service.DeadLetter, cursor string) (page []storedDeadLetter, more bool, err error) {
	afterShard, afterOffset, _ := strings.Cut(cursor, "/")
	first, err1 := strconv.Atoi(afterShard)
	after, err2 := strconv.ParseUint(afterOffset, 10, 64)
	if cursor != "" && (err1 != nil || err2 != nil) {
		return nil, false, web.Invalidf("cursor is %q; use the next_cursor of the previous page", cursor)
	}
	for _, letter := range all {
		if i := int(letter.Shard); cursor != "" && (i < first || i == first && uint64(letter.Offset) <= after) {
			continue
		}
		if len(page) == catalog.DefaultPageSize {
			return page, true, nil
		}
		page = append(page, storedDeadLetter{DeadLetter: letter})
	}
	return page, false, nil
}

// readDeadLetters reads the records of the first count letters, and returns their size. It stops after
// the record at which the page is full, the delivery quota is exhausted or ctx has ended. A read that
// ctx has interrupted does not count.
func (c *groupHandler) readDeadLetters(ctx context.Context, letters []storedDeadLetter) (count, pageBytes int) {
	for i := range letters {
		letter, size := &letters[i], 0
		d, err := queue.ReadDeadLetterOffCore(ctx, c.stream.Shards()[letter.Shard], letter.DeadLetter.DeadLetter)
		if err != nil && ctx.Err() != nil {
			return i, pageBytes
		}
		if err != nil {
			letter.readError = err.Error()
		} else {
			letter.record = d
			size = len(d.Payload) + len(d.Key)
		}
		pageBytes += size
		hasQuota := c.service.ChargeRead(c.stream.Config.Tenant, c.principal, size)
		if !hasQuota || pageBytes >= maxDeadLetterPageBytes || ctx.Err() != nil {
			return i + 1, pageBytes
		}
	}
	return len(letters), pageBytes
}

// writeDeadLetters sends an api.List of api.DeadLetter. Like web.WriteJSON, it ignores write errors.
func writeDeadLetters(w http.ResponseWriter, letters []storedDeadLetter, nextCursor string) {
	w.Header().Set("Content-Type", "application/json")
	out := partEncoder{Writer: bufio.NewWriterSize(w, 4*payloadPartBytes)}
	defer out.Flush()
	out.WriteString(`{"items":[`)
	for i := range letters {
		if i > 0 {
			out.WriteByte(',')
		}
		out.writeDeadLetter(&letters[i])
	}
	out.WriteByte(']')
	if nextCursor != "" {
		out.WriteString(`,"next_cursor":`)
		out.Write(out.encode(nextCursor))
	}
	out.WriteString("}\n")
}

// A partEncoder writes a JSON document in parts.
type partEncoder struct {
	*bufio.Writer
	part bytes.Buffer
}

// encode returns the JSON of an API value. The result is valid until the next call.
func (e *partEncoder) encode(value any) []byte {
	e.part.Reset()
	encoder := json.NewEncoder(&e.part)
	encoder.SetEscapeHTML(false)
	encoder.Encode(value) // cannot fail for an API type
	return bytes.TrimSuffix(e.part.Bytes(), []byte("\n"))
}

func (e *partEncoder) writeDeadLetter(letter *storedDeadLetter) {
	item, d := api.DeadLetter{Shard: letter.Shard, Offset: uint64(letter.Offset)}, letter.record
	if d == nil {
		item.ReadError = letter.readError
		e.Write(e.encode(item))
		return
	}
	item.Attempts = d.Attempts
	item.Reason = queue.DeadLetterReason(d)
	item.Publisher = d.Publisher
	item.Appended = time.UnixMicro(d.AppendedMicros).UTC()
	if d.DeadLetteredMicros != 0 {
		item.Time = time.UnixMicro(d.DeadLetteredMicros).UTC()
	}
	stored := &model.Record{Payload: d.Payload, HasAttributes: d.HasAttributes, Key: d.Key}
	key, headers, payload := httpdata.SplitRecord(stored)
	item.RecordContent = httpdata.NewRecordContent(stored.Meta(), key, headers, nil)
	item.Payload = nil
	e.Write(bytes.TrimSuffix(e.encode(item), []byte("}")))
	if api.IsText(payload) {
		e.WriteString(`,"payload":"`)
		e.writeText(payload)
	} else {
		e.WriteString(`,"payload_base64":"`)
		encoder := base64.NewEncoder(base64.StdEncoding, e)
		encoder.Write(payload)
		encoder.Close()
	}
	e.WriteString(`"}`)
}

// writeText writes valid UTF-8 as the contents of a JSON string.
func (e *partEncoder) writeText(text []byte) {
	for len(text) > 0 {
		end := min(len(text), payloadPartBytes)
		for end < len(text) && !utf8.RuneStart(text[end]) {
			end++
		}
		quoted := e.encode(string(text[:end]))
		if _, err := e.Write(quoted[1 : len(quoted)-1]); err != nil {
			return
		}
		text = text[end:]
	}
}
