package links

import (
	"slices"
	"testing"
	"time"
)

var epoch = time.Unix(1e9, 0)

func sendPackets(p *path, sizes ...int) {
	for _, size := range sizes {
		p.send(epoch, make([]byte, deviceHeaderBytes+size))
	}
}

// arrivalMillis returns the arrival time of each packet in flight.
func arrivalMillis(p *path) (arrivals []int) {
	for millis := 0; len(p.inFlight) > 0; millis++ {
		for p.receive(epoch.Add(time.Duration(millis)*time.Millisecond)) != nil {
			arrivals = append(arrivals, millis)
		}
	}
	return arrivals
}

func TestLinkDelaysAndDropsPackets(t *testing.T) {
	const delay = 5 * time.Millisecond
	for name, test := range map[string]struct {
		link Link
		want []int
	}{
		"perfect":    {Link{}, []int{0, 0, 0}},
		"delay":      {Link{Delay: delay}, []int{5, 5, 5}},
		"blocked":    {Link{Blocked: true}, nil},
		"loss":       {Link{Loss: 1}, nil},
		"black hole": {Link{MTUBytes: 1000}, []int{0, 0}},
		"rate":       {Link{Delay: delay, Bottleneck: &Bottleneck{BitsPerSec: 1e6, QueueBytes: 3000}}, []int{13, 25, 29}},
		"full queue": {Link{Bottleneck: &Bottleneck{BitsPerSec: 1e6, QueueBytes: 2000}}, []int{8, 12}},
	} {
		p := &path{Link: test.link}
		sendPackets(p, 1000, 1500, 500)
		if got := arrivalMillis(p); !slices.Equal(got, test.want) {
			t.Errorf("%s: packets arrive after %v ms, want %v", name, got, test.want)
		}
	}
}

func TestLinksShareBottleneck(t *testing.T) {
	link := Link{Bottleneck: &Bottleneck{BitsPerSec: 1e6, QueueBytes: 2000}}
	sendPackets(&path{Link: link}, 1000)
	second := &path{Link: link}
	sendPackets(second, 1000)
	if got := arrivalMillis(second); !slices.Equal(got, []int{16}) {
		t.Errorf("the packet arrives after %v ms, want 16", got)
	}
}

func TestLinkKeepsOrderWhenDelayFalls(t *testing.T) {
	p := &path{Link: Link{Delay: 5 * time.Millisecond}}
	sendPackets(p, 100)
	p.Delay = 0
	sendPackets(p, 100)
	if got := arrivalMillis(p); !slices.Equal(got, []int{5, 5}) {
		t.Errorf("packets arrive after %v ms, want both after 5", got)
	}
}
