package balance

import (
	"cmp"
	"math"
	"slices"
)

const (
	// loadTolerance is the fraction by which the bytes of a disk or the traffic of a leader may differ from
	// its share before shards move.
	loadTolerance = 0.1
	// laneTolerance is the tolerance for the traffic of a lane. It is wider, because a lane has fewer shards.
	laneTolerance = 0.25
	// While the mean load is below these values, the tolerances are fractions of these values instead. Small
	// loads therefore cause no moves.
	minDiskBytes          = 1 << 30
	minTrafficBytesPerSec = 16 << 20
	// hysteresis sets the price of a move. A move for one kind of load pays off only if the relative loads of
	// source and destination differ by this much more than the shard's own load.
	hysteresis = 0.03
	// minRelativeShardLoad is the fraction of the mean shard's load below which moving a shard is pointless.
	minRelativeShardLoad = 0.1
	// maxSourceBins and maxCandidates limit one search: it considers the most loaded bins, and the most
	// promising shards in each.
	maxSourceBins = 8
	maxCandidates = 16
)

// A dimension is one kind of load, summed in bins, which are disks, leaders or lanes. Its cost is the sum
// of (load/scale)^2/share over the bins, which is lowest if each bin has its share of the total.
type dimension struct {
	reason    Reason
	tolerance float64
	loadOf    func(*Shard) float64
	binsOf    [][]int   // by lane
	loads     []float64 // by bin
	shares    []float64 // by bin; 0 for a bin without an open lane, which has no cost
	total     float64
	scale     float64 // total, or a minimum that makes small loads count for little
}

// setTotal allocates the bins and sets the total load. minMeanLoad is the minimum of the scale per bin.
func (d *dimension) setTotal(total, minMeanLoad float64) {
	d.loads = make([]float64, len(d.shares))
	d.total = total
	d.scale = max(total, minMeanLoad*float64(len(d.shares)))
}

// deviation returns the relative difference between a bin's load and its share.
func (d *dimension) deviation(bin int) float64 {
	if d.shares[bin] == 0 {
		return 0
	}
	return (d.loads[bin]/d.shares[bin] - d.total) / d.scale
}

func (d *dimension) largestDeviation() (largest float64) {
	for bin := range d.loads {
		largest = max(largest, math.Abs(d.deviation(bin)))
	}
	return largest
}

// costChange returns how the cost changes if the bins of a lane get the given load, except for the bins
// that the lane shares with otherLane.
func (d *dimension) costChange(lane, otherLane int, load float64) (change float64) {
	for _, bin := range d.binsOf[lane] {
		if d.shares[bin] > 0 && !slices.Contains(d.binsOf[otherLane], bin) {
			change += load * (2*d.loads[bin] + load) / d.shares[bin]
		}
	}
	return change / (d.scale * d.scale)
}

func (d *dimension) gain(from, to int, load float64) float64 {
	return -d.costChange(from, to, -load) - d.costChange(to, from, load)
}

func (d *dimension) add(lane int, load float64) {
	for _, bin := range d.binsOf[lane] {
		d.loads[bin] += load
	}
}

func (p *planner) dimensions() [3]*dimension {
	return [...]*dimension{&p.leaderTraffic, &p.diskBytes, &p.laneTraffic}
}

// sumLoads sets up the dimensions, counts the shards of each lane, and reserves space for running moves.
// The loads of closed lanes are left out, because no move can change them.
func (p *planner) sumLoads() {
	bytesOf := func(s *Shard) float64 { return float64(s.Bytes) }
	trafficOf := func(s *Shard) float64 { return s.Traffic }
	p.diskBytes = dimension{reason: EvenBytes, tolerance: loadTolerance, loadOf: bytesOf, shares: p.diskShares}
	p.leaderTraffic = dimension{
		reason: EvenTraffic, tolerance: loadTolerance, loadOf: trafficOf, shares: make([]float64, p.Leaders),
	}
	p.laneTraffic = dimension{
		reason: EvenTraffic, tolerance: laneTolerance, loadOf: trafficOf, shares: make([]float64, len(p.Lanes)),
	}
	for i, lane := range p.Lanes {
		p.diskBytes.binsOf = append(p.diskBytes.binsOf, lane.Disks)
		p.leaderTraffic.binsOf = append(p.leaderTraffic.binsOf, []int{lane.Leader})
		p.laneTraffic.binsOf = append(p.laneTraffic.binsOf, []int{i})
		if lane.State == Open {
			p.leaderTraffic.shares[lane.Leader] = 1 / float64(p.activeLeaders)
			p.laneTraffic.shares[i] = 1 / float64(p.activeLeaders*len(p.lanesOfLeader[lane.Leader]))
		}
	}
	bytes, traffic := make([]float64, len(p.Lanes)), make([]float64, len(p.Lanes))
	var totalBytes, totalTraffic float64
	for _, stream := range p.streams {
		for _, s := range stream.Shards {
			p.shardsInLane[s.Lane]++
			if s.Mobility == Moving {
				p.reserveSpace(&s)
			}
			if p.Lanes[s.Lane].State == Retiring {
				p.ShardsInRetiringLanes++
			}
			if p.Lanes[s.Lane].State != Closed {
				bytes[s.Lane] += float64(s.Bytes)
				traffic[s.Lane] += s.Traffic
				totalBytes += float64(s.Bytes)
				totalTraffic += s.Traffic
			}
		}
	}
	p.diskBytes.setTotal(totalBytes*float64(p.replicas), minDiskBytes)
	p.leaderTraffic.setTotal(totalTraffic, minTrafficBytesPerSec)
	p.laneTraffic.setTotal(totalTraffic, minTrafficBytesPerSec)
	for lane := range p.Lanes {
		p.addLoad(lane, bytes[lane], traffic[lane])
	}
}

func (p *planner) addLoad(lane int, bytes, traffic float64) {
	p.diskBytes.add(lane, bytes)
	p.leaderTraffic.add(lane, traffic)
	p.laneTraffic.add(lane, traffic)
}

// gain returns how much the cost of all dimensions falls if the given load moves between two lanes.
func (p *planner) gain(from, to int, bytes, traffic float64) float64 {
	return p.diskBytes.gain(from, to, bytes) + p.leaderTraffic.gain(from, to, traffic) +
		p.laneTraffic.gain(from, to, traffic)
}

// price returns the gain that a move of s must exceed.
func (p *planner) price(s *Shard) float64 {
	return 2 * hysteresis * (float64(s.Bytes)*float64(p.replicas)/p.diskBytes.scale + s.Traffic/p.leaderTraffic.scale)
}

// pressure returns the sum of the deviations of a lane's bins.
func (p *planner) pressure(lane int) (sum float64) {
	for _, d := range p.dimensions() {
		for _, bin := range d.binsOf[lane] {
			sum += d.deviation(bin)
		}
	}
	return sum
}

// A loadMove moves a shard to another lane, possibly in exchange for a shard of the same stream.
type loadMove struct {
	shardRef
	to       int
	exchange int     // the index of the shard that moves in the opposite direction, or -1
	profit   float64 // the gain minus the price
}

// evenOutLoad plans one move or exchange for a dimension that exceeds its tolerance. It reports whether
// it found one.
func (p *planner) evenOutLoad() bool {
	for _, d := range p.dimensions() {
		if d.largestDeviation() <= d.tolerance {
			continue
		}
		bins := make([]int, len(d.loads))
		for i := range bins {
			bins[i] = i
		}
		slices.SortStableFunc(bins, func(a, b int) int { return cmp.Compare(d.deviation(b), d.deviation(a)) })
		lowest := d.deviation(bins[len(bins)-1])
		for _, bin := range bins[:min(len(bins), maxSourceBins)] {
			deviation := d.deviation(bin)
			if deviation <= d.tolerance && lowest >= -d.tolerance {
				break
			}
			var best loadMove
			for _, ref := range p.candidates(d, bin, (deviation-lowest)*d.scale*d.shares[bin]) {
				p.improveLoadMove(&best, ref, d)
			}
			if best.profit == 0 {
				continue
			}
			from := p.shard(best.shardRef).Lane
			p.move(best.shardRef, best.to, d.reason)
			if best.exchange >= 0 {
				p.move(shardRef{best.stream, best.exchange}, from, d.reason)
			}
			return true
		}
	}
	return false
}

// candidates returns up to maxCandidates shards of a bin whose loads are closest to half of gap, which
// is the load by which the bin exceeds the least loaded bin.
func (p *planner) candidates(d *dimension, bin int, gap float64) (best []shardRef) {
	if p.shardsByLane == nil {
		p.shardsByLane = make([][]shardRef, len(p.Lanes))
		for i, stream := range p.streams {
			for j, s := range stream.Shards {
				p.shardsByLane[s.Lane] = append(p.shardsByLane[s.Lane], shardRef{i, j})
			}
		}
	}
	shardCount := 0
	for _, count := range p.shardsInLane {
		shardCount += count
	}
	minLoad := minRelativeShardLoad * d.total / float64(shardCount)
	distance := func(ref shardRef) float64 { return math.Abs(d.loadOf(p.shard(ref)) - gap/2) }
	compare := func(a, b shardRef) int { return cmp.Compare(distance(a), distance(b)) }
	for _, lane := range p.openLanes {
		if !slices.Contains(d.binsOf[lane], bin) {
			continue
		}
		for _, ref := range p.shardsByLane[lane] {
			if s := p.shard(ref); s.Mobility != Free || d.loadOf(s) < minLoad {
				continue
			}
			if len(best) == maxCandidates && compare(ref, best[maxCandidates-1]) >= 0 {
				continue
			}
			at, _ := slices.BinarySearchFunc(best, ref, compare)
			best = slices.Insert(best, at, ref)
			best = best[:min(len(best), maxCandidates)]
		}
	}
	return best
}

// improveLoadMove replaces best with any more profitable move or exchange of the given shard that
// improves d and does not spread the shard's stream less evenly.
func (p *planner) improveLoadMove(best *loadMove, ref shardRef, d *dimension) {
	s := p.shard(ref)
	p.counts.load(ref.stream)
	removal := p.counts.costChange(s.Lane, -1)
	p.counts.add(s.Lane, -1)
	for _, to := range p.openLanes {
		if d.gain(s.Lane, to, d.loadOf(s)) <= 0 {
			continue
		}
		profit := p.gain(s.Lane, to, float64(s.Bytes), s.Traffic) - p.price(s)
		if profit > best.profit && p.fits(s, to) && removal.plus(p.counts.costChange(to, 1)).sign() <= 0 {
			*best = loadMove{ref, to, -1, profit}
		}
	}
	if p.remainingMoves() < 2 {
		return
	}
	shards := p.streams[ref.stream].Shards
	for i := range shards {
		other := &shards[i]
		if other.Mobility != Free || p.Lanes[other.Lane].State != Open ||
			d.gain(s.Lane, other.Lane, d.loadOf(s)-d.loadOf(other)) <= 0 {
			continue
		}
		gain := p.gain(s.Lane, other.Lane, float64(s.Bytes-other.Bytes), s.Traffic-other.Traffic)
		profit := gain - p.price(s) - p.price(other)
		if profit > best.profit && p.exchangeFits(s, other) {
			*best = loadMove{ref, other.Lane, i, profit}
		}
	}
}

// exchangeFits reports whether the disks have space for the copies of two shards that exchange their
// lanes. A disk that holds both lanes needs space for both copies.
func (p *planner) exchangeFits(a, b *Shard) bool {
	both := a.Bytes + b.Bytes
	return p.fits(&Shard{Lane: a.Lane, Bytes: both}, b.Lane) && p.fits(&Shard{Lane: b.Lane, Bytes: both}, a.Lane)
}
