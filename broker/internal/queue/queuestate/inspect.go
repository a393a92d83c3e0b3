package queuestate

// FirstLease returns the delivery state of the leased record with the lowest offset. ok is false if no record
// is leased.
func (g *Group) FirstLease() (c Claim, ok bool) {
	if g.inFlight.countsByState[stateLeased] == 0 {
		return c, false
	}
	e, _ := g.inFlight.nextInState(stateLeased, stateLeased, 0)
	return g.Claim(e.offset)
}
