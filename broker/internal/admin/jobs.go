package admin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"time"

	"felix/broker/api"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/rbac"
)

// This file serves the consumers of work queues.

const (
	claimRoute     = "POST " + groupPath + "/claim"
	maxClaimedJobs = 1000
	// receiptFormat has a job's shard, offset and delivery ID. It is text, because JavaScript rounds large numbers.
	receiptFormat = "%d-%d-%x"
)

func (s *Server) registerJobRoutes() {
	s.registerRoute(claimRoute, s.claimJobs)
	s.registerRoute("POST "+groupPath+"/ack", settleHandler(s, func(b api.AckRequest) (string, queue.Settle) {
		return b.Receipt, queue.Settle{Op: queue.Ack}
	}))
	s.registerRoute("POST "+groupPath+"/nack", settleHandler(s, func(b api.NackRequest) (string, queue.Settle) {
		return b.Receipt, queue.Settle{Op: queue.Nack, Delay: fromMillis(b.DelayMillis)}
	}))
	s.registerRoute("POST "+groupPath+"/extend", settleHandler(s, func(b api.ExtendRequest) (string, queue.Settle) {
		return b.Receipt, queue.Settle{Op: queue.Extend, Delay: fromMillis(b.LeaseMillis)}
	}))
}

func fromMillis(millis uint32) time.Duration { return time.Duration(millis) * time.Millisecond }

func (s *Server) newWorker(r *http.Request) (*service.Worker, error) {
	stream, err := s.findStream(r)
	if err != nil {
		return nil, err
	}
	return s.config.Service.NewWorker(stream, r.PathValue("group"), callerOf(r).forwardedIdentity)
}

func (s *Server) claimJobs(w http.ResponseWriter, r *http.Request) {
	var body api.ClaimRequest
	if r.ContentLength != 0 && !readBody(w, r, &body) {
		return
	}
	if body.MaxRecords > maxClaimedJobs {
		writeInvalid(w, "max_records is %d; give at most %d", body.MaxRecords, maxClaimedJobs)
		return
	}
	tenant, principal := r.PathValue("tenant"), callerOf(r).Principal
	worker, err := s.newWorker(r)
	if err == nil {
		err = s.config.Service.AdmitRead(tenant, principal)
	}
	if err != nil {
		writeFailure(w, err)
		return
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	stop := context.AfterFunc(s.shutdownCtx, cancel)
	defer stop()
	response := dataResponse{w: w, r: r}
	defer response.release()
	undo, err := worker.Claim(ctx, service.Claim{
		MaxRecords: max(int(body.MaxRecords), 1),
		Lease:      fromMillis(body.LeaseMillis), Wait: fromMillis(body.WaitMillis),
		Encode: func(shard uint32, deliveryID uint64, records []queue.Record) {
			response.hold(encodeJobs(shard, deliveryID, records))
		},
	})
	_ = restartResponseTimeout(w) // If the connection has failed, the write reports that.
	if undo == nil {
		writeResult(w, api.ClaimResponse{Jobs: []api.Job{}}, err)
		return
	}
	// The caller may have lost its permission or used up its quota during the wait.
	err = s.authorize(r, rbac.RouteRequirements[claimRoute])
	if err == nil {
		err = cmp.Or(r.Context().Err(), s.config.Service.AdmitRead(tenant, principal))
	}
	if err != nil {
		undo()
		writeFailure(w, err)
		return
	}
	s.config.Service.ChargeRead(tenant, principal, len(response.data))
	if response.write("application/json") != nil {
		undo()
	}
}

// encodeJobs returns an api.ClaimResponse as JSON.
func encodeJobs(shard uint32, deliveryID uint64, records []queue.Record) []byte {
	var response api.ClaimResponse
	for i := range records {
		r := &records[i]
		response.Jobs = append(response.Jobs, api.Job{
			Receipt:  fmt.Sprintf(receiptFormat, shard, r.Offset, deliveryID),
			Attempts: int(r.Attempts), LostBefore: r.LostBefore, Record: recordJSON(shard, &r.Record, math.MaxInt),
		})
	}
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.Encode(response) // cannot fail for this type
	return text.Bytes()
}

// settleHandler returns the handler of a request whose body parse converts to a receipt and an operation.
func settleHandler[B any](s *Server, parse func(B) (receipt string, request queue.Settle)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var body B
		if !readBody(w, r, &body) {
			return
		}
		receipt, request := parse(body)
		var shard uint32
		_, err := fmt.Sscanf(receipt+"\n", receiptFormat+"\n", &shard, &request.Offset, &request.DeliveryID)
		if err != nil || request.DeliveryID == 0 || request.Offset > math.MaxInt64 {
			writeInvalid(w, "receipt is %.80q; give the receipt of a claimed job", receipt)
			return
		}
		worker, err := s.newWorker(r)
		if err == nil {
			err = worker.Settle(r.Context(), shard, request)
		}
		writeNoContent(w, err)
	}
}
