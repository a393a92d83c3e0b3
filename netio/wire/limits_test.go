package wire

import (
	"errors"
	"strings"
	"testing"
)

func TestStringLengthIsLimited(t *testing.T) {
	longest := strings.Repeat("\n", MaxStringBytes) // the limit applies after unescaping
	for _, test := range []struct {
		message Message
		wantErr error
	}{
		{&StreamDelete{Scope{Stream: longest}}, nil},
		{&StreamDelete{Scope{Stream: longest + "x"}}, ErrMalformed},
		{&Error{Message: longest + "x"}, nil},
	} {
		frame := AppendMessage(nil, test.message)
		if _, err := ParseMessage(frame[HeaderBytes:]); !errors.Is(err, test.wantErr) {
			t.Errorf("%s of %d bytes: got %v, want %v", test.message.MessageType(), len(frame), err, test.wantErr)
		}
	}
}

func TestUnexpectedMessageIsNotDecoded(t *testing.T) {
	body := []byte(`{"type":"group_dead_letter_list","offsets":[1,2],"request_id":7}`)
	m, id, err := ParseExpectedMessage(body, func(string) bool { return false })
	if list, ok := m.(*GroupDeadLetterList); !ok || list.Offsets != nil || id != 7 {
		t.Errorf("got %+v, request ID %d, %v; want an empty list and request ID 7", m, id, err)
	}
}
