package httpdata

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/rest"
)

// This file serves the consumers of work queues.

const (
	maxClaimedJobs = 1000
	// receiptFormat has a job's shard, offset and delivery ID. It is text, because JavaScript rounds large numbers.
	receiptFormat = "%d-%d-%x"
)

func fromMillis(millis uint32) time.Duration { return time.Duration(millis) * time.Millisecond }

func (s *Server) newWorker(r *web.Request) (*service.Worker, error) {
	stream, err := r.FindStream()
	if err != nil {
		return nil, err
	}
	return s.service.NewWorker(stream, r.PathValue("group"), r.Caller.ForwardedIdentity)
}

func (s *Server) claimJobs(r *web.Request, body api.ClaimRequest) (api.ClaimResponse, error) {
	if body.MaxRecords > maxClaimedJobs {
		return api.ClaimResponse{}, web.Invalidf("max_records is %d; give at most %d", body.MaxRecords, maxClaimedJobs)
	}
	tenant, principal := r.PathValue("tenant"), r.Caller.Principal
	worker, err := s.newWorker(r)
	if err == nil {
		err = s.service.AdmitRead(tenant, principal)
	}
	if err != nil {
		return api.ClaimResponse{}, err
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	stop := context.AfterFunc(r.Listener.Shutdown, cancel)
	defer stop()
	response := web.DataResponse{Request: r}
	defer response.Release()
	undo, err := worker.Claim(ctx, service.Claim{
		MaxRecords: max(int(body.MaxRecords), 1),
		Lease:      fromMillis(body.LeaseMillis), Wait: fromMillis(body.WaitMillis),
		Encode: func(shard uint32, deliveryID uint64, records []queue.Record) {
			response.Hold(encodeJobs(shard, deliveryID, records))
		},
	})
	_ = web.RestartResponseTimeout(r.Writer) // If the connection has failed, the write reports that.
	if undo == nil {
		return api.ClaimResponse{Jobs: []api.Job{}}, err
	}
	// The caller may have lost its permission or used up its quota during the wait.
	err = r.Authorize()
	if err == nil {
		err = cmp.Or(r.Context().Err(), s.service.AdmitRead(tenant, principal))
	}
	if err != nil {
		undo()
		return api.ClaimResponse{}, err
	}
	s.service.ChargeRead(tenant, principal, response.Len())
	if response.Send("application/json") != nil {
		undo()
	}
	return api.ClaimResponse{}, nil // already sent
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

func (s *Server) ackJob(r *web.Request, body api.AckRequest) (rest.None, error) {
	return nil, s.settle(r, body.Receipt, queue.Settle{Op: queue.Ack})
}

func (s *Server) nackJob(r *web.Request, body api.NackRequest) (rest.None, error) {
	return nil, s.settle(r, body.Receipt, queue.Settle{Op: queue.Nack, Delay: fromMillis(body.DelayMillis)})
}

func (s *Server) extendLease(r *web.Request, body api.ExtendRequest) (rest.None, error) {
	if body.LeaseMillis == 0 {
		return nil, web.Invalidf("lease_ms is missing or 0; give the new duration of the lease")
	}
	return nil, s.settle(r, body.Receipt, queue.Settle{Op: queue.Extend, Delay: fromMillis(body.LeaseMillis)})
}

// settle completes request with the job in a receipt, and executes it.
func (s *Server) settle(r *web.Request, receipt string, request queue.Settle) error {
	var shard uint32
	_, err := fmt.Sscanf(receipt+"\n", receiptFormat+"\n", &shard, &request.Offset, &request.DeliveryID)
	if err != nil || request.DeliveryID == 0 || request.Offset > math.MaxInt64 {
		return web.Invalidf("receipt is %.80q; give the receipt of a claimed job", receipt)
	}
	worker, err := s.newWorker(r)
	if err != nil {
		return err
	}
	return worker.Settle(r.Context(), shard, request)
}
