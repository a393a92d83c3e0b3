package kafka

import (
	"os/exec"
	"strings"
	"testing"
)

func TestLibrdkafkaReadsARecreatedTopicFromItsStart(t *testing.T) {
	brokers := startDevelopmentBroker(t).Brokers
	for _, protocol := range []string{"classic", "consumer"} {
		t.Run(protocol, func(t *testing.T) {
			got := output(t, waitTimeout, exec.Command(python(t), "drivers/python/recreation.py", brokers, protocol))
			if want := "abcde 12345678"; strings.TrimSpace(got) != want {
				t.Errorf("the group received %q, want %q", got, want)
			}
		})
	}
}
