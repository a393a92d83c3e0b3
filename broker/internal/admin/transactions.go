package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/rbac"
)

var participantKinds = map[txn.Kind]string{txn.Records: "records", txn.Offsets: "offsets", txn.Claims: "claims"}

// mayAccessTransaction reports whether the caller has one of the actions for key. The broker chooses the names of
// native keys, so no rule for a name or a prefix covers them.
func mayAccessTransaction(r *http.Request, key txn.Key, actions rbac.Action) bool {
	object := rbac.TransactionObject(key.Tenant, key.Namespace, key.Name)
	if key.IsNative {
		object = rbac.ObjectAt(key.Tenant, key.Namespace)
	}
	return callerOf(r).grants.AllowedActions(object)&actions != 0
}

// transactionCursor returns the position of d in a list. Kafka's IDs come first.
func transactionCursor(d coordinator.Description) string {
	if d.Key.IsNative {
		return "native:" + d.Key.Name
	}
	return "kafka:" + d.Key.Name
}

func (s *Server) listTransactions(w http.ResponseWriter, r *http.Request) {
	all, err := parseBoolParam(r, "all")
	if err != nil {
		writeFailure(w, err)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	filter := coordinator.Filter{Tenant: r.PathValue("tenant"), Namespace: r.PathValue("namespace"),
		OnlyUnfinished: !all}
	writeList(w, r, func(p catalog.Page) (page []coordinator.Description, next string, err error) {
		if _, err := s.config.Catalog.Namespace(filter.Tenant, filter.Namespace); err != nil {
			return nil, "", err
		}
		list, err := s.config.Service.Transactions.List(ctx, filter)
		for _, isNative := range []bool{false, true} {
			for _, d := range list {
				if d.Key.IsNative != isNative || transactionCursor(d) <= p.After ||
					!mayAccessTransaction(r, d.Key, rbac.ViewTransactionActions) {
					continue
				}
				if len(page) == cmp.Or(p.Limit, catalog.DefaultPageSize) {
					return page, transactionCursor(page[len(page)-1]), err
				}
				page = append(page, d)
			}
		}
		return page, "", err
	}, transactionJSON)
}

func transactionJSON(d coordinator.Description) api.Transaction {
	t := api.Transaction{
		ID: d.Key.Name, Native: d.Key.IsNative, State: d.State.String(), Principal: d.Principal,
		ProducerID: strconv.FormatUint(d.Producer.ID, 10), ProducerEpoch: int(d.Producer.Epoch), Number: d.ID.Number,
		AgeMillis: d.Age.Milliseconds(), TimeoutMillis: d.Timeout.Milliseconds(), ParticipantCount: d.ParticipantCount,
	}
	if d.StartMillis != 0 {
		t.StartTime = time.UnixMilli(d.StartMillis).UTC()
	}
	return t
}

// findTransaction describes the ID in the path, for a caller that has one of the actions.
func (s *Server) findTransaction(r *http.Request, isNative bool, actions rbac.Action) (coordinator.Description, error) {
	key := txn.Key{
		Tenant: r.PathValue("tenant"), Namespace: r.PathValue("namespace"), Name: r.PathValue("transaction"),
		IsNative: isNative,
	}
	if !mayAccessTransaction(r, key, actions) {
		return coordinator.Description{}, fmt.Errorf("%w: %s lacks %s on the whole namespace; "+
			"an administrator can grant it (felix access grant)", rbac.ErrForbidden, callerOf(r).Principal, actions)
	}
	if _, err := s.config.Catalog.Namespace(key.Tenant, key.Namespace); err != nil {
		return coordinator.Description{}, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	return s.config.Service.Transactions.Describe(ctx, key)
}

func (s *Server) getTransaction(w http.ResponseWriter, r *http.Request) {
	isNative, err := parseBoolParam(r, "native")
	if err != nil {
		writeFailure(w, err)
		return
	}
	d, err := s.findTransaction(r, isNative, rbac.ViewTransactionActions)
	if err != nil {
		writeTransactionFailure(w, err)
		return
	}
	t := transactionJSON(d)
	for _, p := range d.Participants {
		if item, isVisible := s.participantJSON(callerOf(r).grants, d.Key, p); isVisible {
			t.Participants = append(t.Participants, item)
		}
	}
	slices.SortStableFunc(t.Participants, func(a, b api.TransactionParticipant) int {
		return strings.Compare(a.Stream, b.Stream)
	})
	writeJSON(w, http.StatusOK, t)
}

// participantJSON returns false for a deleted stream, and for a stream or a group that the grants do not reveal.
func (s *Server) participantJSON(g *rbac.Grants, key txn.Key, p txn.Participant) (api.TransactionParticipant, bool) {
	item := api.TransactionParticipant{Kind: participantKinds[p.Kind], Shard: p.Shard, Group: p.Group}
	if p.Kind == txn.Offsets {
		namespace := rbac.ObjectAt(key.Tenant, key.Namespace)
		return item, g.AllowedActions(namespace)&rbac.NamespaceView != 0 ||
			g.AllowsGroupOnAnyStream(rbac.GroupConsume, namespace, p.Group)
	}
	stream := s.config.Catalog.LiveStreamByID(p.Stream)
	if stream == nil {
		return item, false
	}
	item.Stream = stream.Config.Name
	object := rbac.ObjectAt(stream.Config.Tenant, stream.Config.Namespace, item.Stream)
	return item, g.AllowedActionsWithin(object)&(rbac.AllStreamActions|rbac.NamespaceView) != 0
}

func (s *Server) abortTransaction(w http.ResponseWriter, r *http.Request) {
	var body api.AbortRequest
	if !readBody(w, r, &body) {
		return
	}
	d, err := s.findTransaction(r, body.Native, rbac.TransactionWrite)
	if err != nil {
		writeTransactionFailure(w, err)
		return
	}
	var id txn.ID
	if body.Number != 0 {
		id = txn.ID{Producer: d.ID.Producer, Number: body.Number}
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	if err := s.config.Service.Transactions.Abort(ctx, d.Key, id); err != nil {
		writeTransactionFailure(w, err)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

func writeTransactionFailure(w http.ResponseWriter, err error) {
	switch {
	case errors.Is(err, coordinator.ErrNotFound):
		writeError(w, http.StatusNotFound, api.CodeNotFound, err.Error())
	case errors.Is(err, coordinator.ErrInvalidName):
		writeInvalid(w, "%v", err)
	case errors.Is(err, coordinator.ErrCommitted), errors.Is(err, txn.ErrNotOpen):
		writeError(w, http.StatusConflict, api.CodeConflict, strings.TrimPrefix(err.Error(), txn.ErrNotOpen.Error()+": "))
	default:
		writeFailure(w, err)
	}
}
