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
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/rbac"
	"felix/broker/rest"
)

var participantKinds = map[txn.Kind]string{txn.Records: "records", txn.Offsets: "offsets", txn.Claims: "claims"}

// mayAccessTransaction reports whether the caller has one of the actions for key. The broker chooses the names of
// native keys, so no rule for a name or a prefix covers them.
func mayAccessTransaction(r *web.Request, key txn.Key, actions rbac.Action) bool {
	object := rbac.TransactionObject(key.Tenant, key.Namespace, key.Name)
	if key.IsNative {
		object = rbac.ObjectAt(key.Tenant, key.Namespace)
	}
	return r.Caller.Grants.AllowedActions(object)&actions != 0
}

// transactionCursor returns the position of d in a list. Kafka's IDs come first.
func transactionCursor(d coordinator.Description) string {
	if d.Key.IsNative {
		return "native:" + d.Key.Name
	}
	return "kafka:" + d.Key.Name
}

func (s *Server) listTransactions(r *web.Request, _ rest.None) (api.List[api.Transaction], error) {
	all, err := r.ParseBool("all")
	if err != nil {
		return api.List[api.Transaction]{}, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	filter := coordinator.Filter{Tenant: r.PathValue("tenant"), Namespace: r.PathValue("namespace"),
		OnlyUnfinished: !all}
	return web.ListPage(r, func(p catalog.Page) (page []coordinator.Description, next string, err error) {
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
func (s *Server) findTransaction(r *web.Request, isNative bool, actions rbac.Action) (coordinator.Description, error) {
	key := txn.Key{
		Tenant: r.PathValue("tenant"), Namespace: r.PathValue("namespace"), Name: r.PathValue("transaction"),
		IsNative: isNative,
	}
	if !mayAccessTransaction(r, key, actions) {
		return coordinator.Description{}, fmt.Errorf("%w: %s lacks %s on the whole namespace; "+
			"an administrator can grant it (felix access grant)", rbac.ErrForbidden, r.Caller.Principal, actions)
	}
	if _, err := s.config.Catalog.Namespace(key.Tenant, key.Namespace); err != nil {
		return coordinator.Description{}, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	return s.config.Service.Transactions.Describe(ctx, key)
}

func (s *Server) getTransaction(r *web.Request, _ rest.None) (api.Transaction, error) {
	isNative, err := r.ParseBool("native")
	if err != nil {
		return api.Transaction{}, err
	}
	d, err := s.findTransaction(r, isNative, rbac.ViewTransactionActions)
	if err != nil {
		return api.Transaction{}, convertTransactionError(err)
	}
	t := transactionJSON(d)
	for _, p := range d.Participants {
		if item, isVisible := s.participantJSON(r.Caller.Grants, d.Key, p); isVisible {
			t.Participants = append(t.Participants, item)
		}
	}
	slices.SortStableFunc(t.Participants, func(a, b api.TransactionParticipant) int {
		return strings.Compare(a.Stream, b.Stream)
	})
	return t, nil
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

func (s *Server) abortTransaction(r *web.Request, body api.AbortRequest) (rest.None, error) {
	d, err := s.findTransaction(r, body.Native, rbac.TransactionWrite)
	if err != nil {
		return nil, convertTransactionError(err)
	}
	var id txn.ID
	if body.Number != 0 {
		id = txn.ID{Producer: d.ID.Producer, Number: body.Number}
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	return nil, convertTransactionError(s.config.Service.Transactions.Abort(ctx, d.Key, id))
}

// convertTransactionError converts the errors of the coordinator that have a status of their own.
func convertTransactionError(err error) error {
	switch {
	case errors.Is(err, coordinator.ErrNotFound):
		return web.NewError(http.StatusNotFound, api.CodeNotFound, err.Error())
	case errors.Is(err, coordinator.ErrInvalidName):
		return web.Invalidf("%v", err)
	case errors.Is(err, coordinator.ErrCommitted), errors.Is(err, txn.ErrNotOpen):
		message := strings.TrimPrefix(err.Error(), txn.ErrNotOpen.Error()+": ")
		return web.NewError(http.StatusConflict, api.CodeConflict, message)
	}
	return err
}
