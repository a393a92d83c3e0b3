package probe

import "time"

// A stage is a part of the path of a write. A lack of CPU time also delays the later stages, so it comes first.
type stage int

const (
	stageCPU stage = iota
	stageNetwork
	stageDisk
	stageCount
)

// A sample has the delay of each stage, or 0 for a stage that was not measured.
type sample [stageCount]time.Duration

// addReport raises the delays of s to those of r.
func (s *sample) addReport(r Report) {
	s[stageCPU] = max(s[stageCPU], r.CPUDelay, 1)
	s[stageDisk] = max(s[stageDisk], r.DiskDelay)
}

// historySamples is the length of the longest window.
const historySamples = 400

// A history is a ring of the latest samples of one broker.
type history struct {
	samples [historySamples]sample
	isLate  [historySamples][stageCount]bool
	count   int // of all samples that were ever added
}

// add appends s, and reports whether any of its delays exceeds the allowed delay.
func (h *history) add(s, allowed sample) (isLate bool) {
	at := h.count % historySamples
	h.count++
	h.samples[at] = s
	for st := range stageCount {
		h.isLate[at][st] = s[st] > allowed[st]
		isLate = isLate || h.isLate[at][st]
	}
	return isLate
}

// A summary describes one stage in a window of samples.
type summary struct {
	mean      time.Duration // 0 if the stage was not measured
	lateMean  time.Duration
	lateCount int
	longest   time.Duration
}

// summarize returns the summary of up to length of the latest samples. length must not exceed historySamples.
func (h *history) summarize(st stage, length int) summary {
	var total, lateTotal, longest time.Duration
	var count, lateCount int
	for i := max(h.count-length, 0); i < h.count; i++ {
		delay := h.samples[i%historySamples][st]
		longest = max(longest, delay)
		if delay > 0 {
			total += delay
			count++
		}
		if h.isLate[i%historySamples][st] {
			lateTotal += delay
			lateCount++
		}
	}
	return summary{total / time.Duration(max(count, 1)), lateTotal / time.Duration(max(lateCount, 1)), lateCount, longest}
}

// A broker is under strain if minStrainedSamples of its last strainSamples samples exceed lateAfter. The period equals
// minProbation, so the delays of a broker that has recovered no longer count.
const minStrainedSamples, strainSamples = 8, 200

// strain returns the mean of the recent delays above lateAfter, whether or not work excuses them. It returns 0 if they
// are rare.
func (h *history) strain(st stage) time.Duration {
	var total time.Duration
	count := 0
	for i := max(h.count-strainSamples, 0); i < h.count; i++ {
		if delay := h.samples[i%historySamples][st]; delay > lateAfter {
			total += delay
			count++
		}
	}
	if count < minStrainedSamples {
		return 0
	}
	return total / time.Duration(count)
}
