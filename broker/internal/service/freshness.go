package service

// This file keeps requests from relying on an outdated catalog; see catalog.Freshness.

// AwaitReturn returns at once unless the broker is returning from an absence, and then waits for the catalog to catch
// up. The error has KindNoLeader. A root session gets no error, because no rule applies to it.
func (s *Session) AwaitReturn() error {
	freshness := &s.service.catalog.Freshness
	if !freshness.IsReturning() {
		return nil
	}
	if err := freshness.AwaitReturn(s.conn.Context()); err != nil && !s.identity.Load().Root {
		return staleCatalogError("", err)
	}
	return nil
}

// checkDenial returns an error that clients retry if the catalog that has denied a request may be outdated.
func (s *Session) checkDenial(denial string) error {
	epoch := s.PermissionEpoch()
	err := s.service.catalog.Freshness.Check(s.conn.Context())
	switch {
	case err != nil:
		return staleCatalogError(denial+"; ", err)
	case s.PermissionEpoch() != epoch:
		return errorf(KindNoLeader, "the permissions changed during the request; retry")
	}
	return nil
}

func staleCatalogError(prefix string, cause error) error {
	return errorf(KindNoLeader, "%s%v", prefix, cause).retryAfter(leaderRetryDelay)
}
