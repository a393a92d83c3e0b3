package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/core/pace"
)

// maxOutage is how long a waiting command without a timeout tolerates an outage of the broker. A longer outage
// ends the wait with an error.
const maxOutage = time.Minute

// startingError returns the error for a broker that is still starting. cause describes its progress.
func startingError(cause string) *userError {
	return &userError{
		exitUnavailable, "the broker is not ready yet", cause,
		"retry when it has started; `felix doctor` and the broker's log show the progress",
	}
}

// fetchStartupProgress returns the progress of a broker that is still starting. It returns nil if the
// broker has started or does not respond.
func (c *adminClient) fetchStartupProgress(ctx context.Context) *api.StartupProgress {
	if c.resolveErr != nil {
		return nil
	}
	anonymous := api.Client{BaseURL: c.client.BaseURL, Transport: &c.transport, Timeout: portProbeTimeout}
	ready, _ := anonymous.Readiness(ctx)
	return ready.Startup
}

// explainIfStarting returns a startingError if the broker's admin listener is known and reports that
// the broker is still starting. Otherwise it returns fallback.
func (a *app) explainIfStarting(ctx context.Context, fallback error) error {
	// The command is needed only for the text of an error that is not shown.
	admin := a.newAdminClient(new(cobra.Command), readAccess)
	if progress := admin.fetchStartupProgress(ctx); progress != nil {
		return startingError("the broker is " + progress.String())
	}
	return fallback
}

// isTemporaryOutage reports whether err is a failure of an admin request that a starting or restarting broker
// can cause.
func isTemporaryOutage(err error) bool {
	if r, ok := errors.AsType[*api.Error](err); ok {
		return r.Status == http.StatusServiceUnavailable
	}
	p, ok := errors.AsType[*userError](err)
	return ok && (p.summary == summaryAdminUnreachable || p.cause == causeNoLocalAdmin)
}

// retryDuringOutage calls request, and repeats it until the deadline while it fails with a temporary outage. It
// prints the first such failure to standard error, and returns the last result.
func (a *app) retryDuringOutage(ctx context.Context, deadline time.Time, request func() error) error {
	for isFirst := true; ; isFirst = false {
		err := request()
		if !isTemporaryOutage(err) || !time.Now().Before(deadline) {
			return err
		}
		if isFirst {
			fmt.Fprintf(a.stderr, "felix: waiting for the broker: %s\n", replaceControlChars(err.Error()))
		}
		if !pace.Sleep(ctx, clusterPollInterval) {
			return ctx.Err()
		}
	}
}
