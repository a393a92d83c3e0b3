package swarm

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
)

// temporaryRESTCodes lists the codes after which docs/reference/http-api.md recommends a retry.
var temporaryRESTCodes = []string{api.CodeBusy, api.CodeUnavailable, api.CodeNoQuorum, api.CodeIncomplete}

// idleConnectionClosedText is the unexported error that net/http returns in place of io.EOF if the server closes a
// connection just before a request is written to it.
const idleConnectionClosedText = "http: server closed idle connection"

// temporaryKind returns the name of a documented, temporary error, or "" for any other error. Overload and timeouts
// can occur in every trial, because the machine may be busy. The watch for stalls ensures that they end.
func (t *trial) temporaryKind(err error) string {
	rest, isREST := errors.AsType[*api.Error](err)
	kafka, isKafka := errors.AsType[*kerr.Error](err)
	external, isExternal := errors.AsType[*externalError](err)
	_, isNetwork := errors.AsType[*net.OpError](err)
	switch {
	case errors.Is(err, client.ErrOverloaded):
		return "overloaded"
	case errors.Is(err, client.ErrUnavailable):
		return "unavailable"
	case errors.Is(err, client.ErrOutcomeUnknown):
		return "outcome unknown"
	case t.has("store-faults") && strings.Contains(err.Error(), storeOutageText):
		return "store unavailable"
	case isREST && slices.Contains(temporaryRESTCodes, rest.Code),
		isREST && rest.Code == api.CodeQuotaReached && (t.has("quotas") || t.limitsHTTPClients()),
		isREST && rest.Code == api.CodeStarting && t.has("restarts"):
		return rest.Code
	case isKafka && kafka.Retriable:
		return kafka.Message
	case isExternal:
		return external.temporaryKind
	case t.has("restarts") && (isNetwork || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)),
		t.has("restarts") && strings.Contains(err.Error(), idleConnectionClosedText):
		return "connection lost"
	}
	return ""
}

// An externalError is the failure of a client that runs in another process.
type externalError struct {
	message       string
	temporaryKind string // empty unless the error is documented as temporary
}

func (e *externalError) Error() string { return e.message }

// check reports whether an operation has succeeded. An error fails the trial, unless it is temporary, matches one
// of the expected errors, or was caused by the end of ctx.
func (a *app) check(ctx context.Context, operation string, err error, expected ...error) bool {
	if err == nil {
		return true
	}
	a.setState("%s: %v", operation, err)
	isExpected := slices.ContainsFunc(expected, func(target error) bool { return errors.Is(err, target) })
	if isExpected || ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return false
	}
	kind := a.temporaryKind(err)
	if kind == "" {
		return a.must(operation, err)
	}
	a.logVerbosely("%s: %s: %v", a.name, operation, err)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.temporaryErrors[kind]++
	return false
}

// requireUnderFaults fails the trial of a Driver even for a temporary error, unless ctx has ended. It is for operations
// that the client retries for longer than any fault lasts.
func (a *app) requireUnderFaults(ctx context.Context, operation string, err error) {
	if a.driver != nil && ctx.Err() == nil {
		a.must(operation, err)
	}
}

// checkKafka is like check for a request of a Kafka consumer. The trial of a Driver accepts other errors.
func (a *app) checkKafka(ctx context.Context, operation string, err error, expected ...error) bool {
	if a.driver == nil {
		return a.check(ctx, operation, err, expected...)
	}
	return !isKafkaOutage(err) && a.must(operation, err)
}

// outageErrors lists the errors that Kafka consumers get while leaders and coordinators change.
var outageErrors = []error{
	kerr.NotLeaderForPartition, kerr.LeaderNotAvailable, kerr.RequestTimedOut,
	kerr.NotCoordinator, kerr.CoordinatorNotAvailable, kerr.CoordinatorLoadInProgress,
}

// isKafkaOutage reports whether an outage or a rebalance explains the error of a Kafka consumer.
func isKafkaOutage(err error) bool {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return slices.Contains(slices.Concat(outageErrors, rebalanceErrors), error(code))
	}
	_, isDataLoss := errors.AsType[*kgo.ErrDataLoss](err)
	return err != nil && !isDataLoss
}

// retry repeats an operation until it succeeds or the trial fails, and reports whether it has succeeded.
func (a *app) retry(operation string, try func() error) bool {
	for !a.check(a.ctx, operation, try()) {
		if !pace.Sleep(a.ctx, retryPause) {
			return false
		}
	}
	return true
}

// hasCode reports whether err is a response of the REST API with one of the given codes.
func hasCode(err error, codes ...string) bool {
	rejection, ok := errors.AsType[*api.Error](err)
	return ok && slices.Contains(codes, rejection.Code)
}
