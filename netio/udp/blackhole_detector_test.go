package udp

import (
	"testing"
	"time"

	"github.com/quic-go/quic-go"
)

// TestBlackHoleDetectorWeighsSamples repeats a pattern of samples, in which each letter is one of these:
//
//	u  large packets were sent, and nothing was acknowledged
//	l  an acknowledgment has revealed the loss of a large packet
//	q  like l, but a queue has tripled the round-trip time
//	a  an acknowledgment has revealed no loss
//	g  like a, and the congestion window has grown
func TestBlackHoleDetectorWeighsSamples(t *testing.T) {
	const roundTrip, largeWindow = 30 * time.Millisecond, 10 * minWindowBytes
	for _, test := range []struct {
		name, pattern string
		window        uint64
		want          bool
	}{
		{"probes hide some losses", "uuuuuuuuuluuuuuuuuuluuuuuuuuuluuuuuuuuua", minWindowBytes, true},
		{"the window is still large", "l", largeWindow, true},
		{"the path is congested", "q", largeWindow, false},
		{"congestion does not explain the smallest window", "q", minWindowBytes, true},
		{"the path is lossy", "ululula", minWindowBytes, false},
		{"the window grows between losses", "uuuuuuuuuluuuuuuuuuluuuuuuuuuluuuuuuuuug", minWindowBytes, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			stats := quic.ConnectionStats{MinRTT: roundTrip, SmoothedRTT: roundTrip, CongestionWindow: test.window}
			detector := blackHoleDetector{last: stats}
			isDetected := false
			for i := 0; i < 1000 && !isDetected; i++ {
				sample := test.pattern[i%len(test.pattern)]
				stats.BytesSent += MaxPacketBytes
				stats.PacketsSent++
				stats.CongestionWindow = test.window
				if sample != 'u' {
					stats.LatestRTT = roundTrip + time.Duration(i)
				}
				if sample == 'l' || sample == 'q' {
					stats.BytesLost += MaxPacketBytes
					stats.PacketsLost++
				}
				if sample == 'q' {
					stats.LatestRTT *= 3
				}
				if sample == 'g' {
					stats.CongestionWindow += MaxPacketBytes
				}
				isDetected = detector.observe(stats)
			}
			if isDetected != test.want {
				t.Errorf("detected is %v, want %v: %+v", isDetected, test.want, detector)
			}
		})
	}
}
