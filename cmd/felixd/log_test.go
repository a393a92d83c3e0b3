package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestLoggerFormats(t *testing.T) {
	var text, machine bytes.Buffer
	newLogger(&text, true, nil).Info("hello", "n", 1)
	newLogger(&machine, false, nil).Info("hello", "n", 1)
	if !strings.Contains(text.String(), "msg=hello n=1") {
		t.Errorf("text format: %s", text.String())
	}
	var line map[string]any
	if err := json.Unmarshal(machine.Bytes(), &line); err != nil || line["msg"] != "hello" || line["n"] != 1.0 {
		t.Errorf("JSON format: %s, %v", machine.String(), err)
	}
}

func TestRepeatedMessagesAreRateLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := newLogger(&out, true, nil)
		for i := range 25 {
			log.With("i", i).WithGroup("g").Warn("again")
			log.Info("other")
		}
		if again, other := strings.Count(out.String(), "again"), strings.Count(out.String(), "other"); again != maxLogRepeatsPerWindow || other != maxLogRepeatsPerWindow {
			t.Errorf("%d and %d lines, want %d each", again, other, maxLogRepeatsPerWindow)
		}
		<-time.After(logRepeatWindow)
		out.Reset()
		log.Warn("again")
		if text := out.String(); !strings.Contains(text, "suppressed=15") {
			t.Errorf("in the next window: %s", text)
		}
	})
}

func TestMessageLimiterSizeIsBounded(t *testing.T) {
	r := &logRateLimiter{windowByMessage: map[string]*logMessageWindow{}}
	now := time.Unix(0, 0)
	for i := range 10 * maxTrackedLogMessages {
		r.allow(fmt.Sprint(i), now)
		if len(r.windowByMessage) > maxTrackedLogMessages {
			t.Fatalf("%d messages are tracked", len(r.windowByMessage))
		}
	}
}
