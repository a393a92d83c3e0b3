package wire_test

import (
	"fmt"

	"felix/netio/wire"
	"felix/wal/record"
)

// This example splits a buffer into frames and decodes each frame according to its kind.
func Example() {
	received := wire.AppendMessage(nil, &wire.ProducerInit{RequestID: 1})
	received = wire.AppendPublish(received, &wire.Publish{
		Flags: wire.FlagPublishAcked, RequestID: 2, AckMode: wire.AckPerBatch,
		Tenant: []byte("default"), Namespace: []byte("default"), Stream: []byte("orders"),
		Count: 1, Records: record.Append(nil, []byte("hello")),
	})
	for {
		h, body, rest, ok, err := wire.SplitFrame(received, wire.MaxFrameBytes)
		if err != nil {
			// the stream is corrupt or the frame is too large; close the stream
			fmt.Println(err)
			return
		}
		if !ok {
			return // wait for more bytes
		}
		received = rest
		switch h.Flags.Kind() {
		case wire.FrameMessage:
			m, err := wire.ParseMessage(body)
			if err != nil {
				fmt.Println(err)
				continue
			}
			fmt.Println("message", m.MessageType())
		case wire.FramePublish:
			var p wire.Publish
			if err := p.Parse(h.Flags, body); err != nil {
				id, ok := wire.PublishRequestID(body)
				fmt.Println("refuse", id, ok, err)
				continue
			}
			for payload := range record.All(p.Records) {
				fmt.Printf("publish %d to %s: %s\n", p.RequestID, p.Stream, payload)
			}
		default:
			fmt.Println(h.Flags.Err())
		}
	}
	// Output:
	// message producer_init
	// publish 2 to orders: hello
}
