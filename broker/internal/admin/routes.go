package admin

import (
	"io"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/queue"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/replicate/placement"
)

// bindings joins the operations of package rest to their handlers. Package httpdata binds the remaining operations.
func (s *Server) bindings() []web.Binding {
	return []web.Binding{
		// Probes and diagnostics
		web.Bind(rest.GetIndex, s.getIndex),
		web.Bind(rest.GetLive, s.getLive),
		web.Bind(rest.GetReady, s.getReady),
		web.Bind(rest.GetMetrics, s.getMetrics),
		web.Bind(rest.GetLog, s.getRecentLog),
		web.Bind(rest.GetStallDump, s.getStallDump),
		web.Bind(rest.GetProfile, getProfile),
		web.Bind(rest.LookUpSymbols, lookUpSymbols),

		// The console
		web.Bind(rest.GetConsoleFile, serveAsset),
		web.Bind(rest.GetSession, s.getSession),
		web.Bind(rest.SignIn, s.signInWithAPIKey),
		web.Bind(rest.SignOut, s.signOut),
		web.Bind(rest.BeginCodeFlow, s.withCodeFlow(s.beginCodeFlow)),
		web.Bind(rest.RedeemCode, s.withCodeFlow(s.signInWithAuthCode)),
		web.Bind(rest.GetTrend, s.getTrend),

		// Tenants, streams and caches
		web.Bind(rest.ListTenants, s.listTenants),
		web.Bind(rest.CreateTenant, s.createTenant),
		web.Bind(rest.GetTenant, s.getTenant),
		web.Bind(rest.DeleteTenant, s.deleteTenant),
		web.Bind(rest.GetQuota, s.getQuota),
		web.Bind(rest.SetQuota, s.setQuota),
		web.Bind(rest.ResetQuota, s.resetQuota),
		web.Bind(rest.ListNamespaces, s.listNamespaces),
		web.Bind(rest.CreateNamespace, s.createNamespace),
		web.Bind(rest.GetNamespace, s.getNamespace),
		web.Bind(rest.DeleteNamespace, s.deleteNamespace),
		web.Bind(rest.ListStreams, s.listStreams),
		web.Bind(rest.CreateStream, s.createStream),
		web.Bind(rest.GetStream, s.getStream),
		web.Bind(rest.PatchStream, s.patchStream),
		web.Bind(rest.DeleteStream, s.deleteStream),
		web.Bind(rest.TrimStream, s.trimStream),
		web.Bind(rest.ListCaches, s.listCaches),
		web.Bind(rest.CreateCache, s.createCache),
		web.Bind(rest.GetCache, s.getCache),
		web.Bind(rest.PatchCache, s.patchCache),
		web.Bind(rest.DeleteCache, s.deleteCache),

		// Consumers and transactions
		web.Bind(rest.ListNamespaceSubscriptions, s.listSubscriptions),
		web.Bind(rest.ListStreamSubscriptions, s.listSubscriptions),
		web.Bind(rest.ListTransactions, s.listTransactions),
		web.Bind(rest.GetTransaction, s.getTransaction),
		web.Bind(rest.AbortTransaction, s.abortTransaction),
		web.Bind(rest.ListNamedSubscriptions, s.withSubscription((*namedHandler).listSubscriptions)),
		web.Bind(rest.GetNamedSubscription, s.withSubscription((*namedHandler).describeSubscription)),
		web.Bind(rest.DeleteNamedSubscription, s.withSubscription((*namedHandler).remove)),
		web.Bind(rest.ResetNamedSubscription, s.withSubscription((*namedHandler).resetSubscription)),
		web.Bind(rest.ListGroups, s.withAnyGroup((*groupHandler).list)),
		web.BindWithDefaults(rest.CreateGroup, api.GroupRequest{Start: "earliest"},
			s.withNativeGroup((*groupHandler).create)),
		web.Bind(rest.GetGroup, s.withAnyGroup((*groupHandler).describe)),
		web.Bind(rest.DeleteGroup, s.withNativeGroup((*groupHandler).remove)),
		web.Bind(rest.PreviewGroupReset, s.withAnyGroup((*groupHandler).previewReset)),
		web.Bind(rest.ResetGroup, s.withAnyGroup((*groupHandler).reset)),
		web.Bind(rest.GetKafkaGroup, s.getKafkaGroup),
		web.Bind(rest.ListDeadLetters, s.data.WithPayloadSlot(s.withNativeGroup((*groupHandler).listDeadLetters))),
		web.Bind(rest.RedriveDeadLetters, s.withNativeGroup(clearDeadLettersHandler(queue.Redrive))),
		web.Bind(rest.DiscardDeadLetters, s.withNativeGroup(clearDeadLettersHandler(queue.DiscardDeadLetter))),

		// Access control
		web.Bind(rest.WhoAmI, s.whoami),
		web.Bind(rest.ListRules, s.accessListHandler(ruleCursor, visibleRules)),
		web.Bind(rest.AddRule, s.addRule),
		web.Bind(rest.RemoveRule, s.removeRule),
		web.Bind(rest.ListRoleBindings, s.accessListHandler(roleBindingCursor, visibleRoleBindings)),
		web.Bind(rest.AddRoleBinding, s.addRoleBinding),
		web.Bind(rest.RemoveRoleBinding, s.removeRoleBinding),
		web.Bind(rest.ExplainAccess, s.explainAccess),
		web.Bind(rest.ListDenylist,
			s.accessListHandler(func(e api.DenylistEntry) string { return e.PrincipalID }, denylistOf)),
		web.Bind(rest.AddToDenylist, s.addToDenylist),
		web.Bind(rest.RemoveFromDenylist, s.removeFromDenylist),
		web.Bind(rest.ListAudit, s.listAudit),
		web.Bind(rest.ListAllAudit, s.listAudit),
		web.Bind(rest.ListIdentityQuotas,
			s.accessListHandler(func(q api.IdentityQuota) string { return q.Principal }, identityQuotasOf)),
		web.Bind(rest.SetIdentityQuota, s.setIdentityQuota),
		web.Bind(rest.ListKeys, s.accessListHandler(func(k api.Key) string { return k.Name }, keysOf)),
		web.Bind(rest.CreateKey, s.createKey),
		web.Bind(rest.DeleteKey, s.deleteKey),
		web.Bind(rest.ListUsers, s.accessListHandler(func(u api.User) string { return u.Name }, usersOf)),
		web.Bind(rest.SetUser, s.setUser),
		web.Bind(rest.DeleteUser, s.deleteUser),
		web.Bind(rest.ExchangeToken, s.tokenHandler(s.exchangeToken)),
		web.Bind(rest.RefreshToken, s.tokenHandler(s.refreshToken)),
		web.Bind(rest.ListIssuers, s.accessListHandler(func(i rbac.Issuer) string { return i.URL }, issuersOf)),
		web.Bind(rest.AddIssuer, s.createIssuer),
		web.Bind(rest.RemoveIssuer, s.deleteIssuer),
		web.Bind(rest.TestIssuer, s.testIssuer),
		web.Bind(rest.GetJWKS, s.getJWKS),
		web.Bind(rest.ListSigningKeys,
			s.accessListHandler(func(k api.SigningKey) string { return k.KID }, s.signingKeysOf)),
		web.Bind(rest.CreateSigningKey, s.createSigningKey),
		web.Bind(rest.ActivateSigningKey, s.activateSigningKey),
		web.Bind(rest.DeleteSigningKey, s.deleteSigningKey),
		web.Bind(rest.RotateSecret, s.rotateSecret),

		// Monitoring and storage
		web.Bind(rest.ListAllConnections, s.listConnections),
		web.Bind(rest.ListConnections, s.listConnections),
		web.Bind(rest.CloseAnyConnection, s.closeConnection),
		web.Bind(rest.CloseConnection, s.closeConnection),
		web.Bind(rest.GetStatus, web.WithEvents(health.EvaluationInterval, s.queryStatus)),
		web.Bind(rest.GetHistory, s.queryHistory),
		web.Bind(rest.ListProblemKinds, listProblemKinds),
		web.Bind(rest.CheckMachine, s.checkMachine),
		web.Bind(rest.ReportUDPProbe, s.postUDPProbe),
		web.Bind(rest.ListSettings, s.listSettings),
		web.Bind(rest.PreviewReload, s.reloadHandler(Configuration.CheckReload)),
		web.Bind(rest.Reload, s.reloadHandler(Configuration.Reload)),
		web.Bind(rest.GetOpenAPI, getOpenAPI),
		web.Bind(rest.GetStorage, s.getStorage),
		web.Bind(rest.PurgeStorage, s.purgeStorage),
		web.Bind(rest.ResumeRetention, s.resumeRetention),
		web.Bind(rest.GetBackup, s.streamBackup),
		web.Bind(rest.GetBucket, s.getBucket),
		web.Bind(rest.CheckBucket, s.checkBucket),
		web.Bind(rest.BackUpToBucket, s.backUpToBucket),
		web.Bind(rest.TakeOverBucket, s.takeOverBucket),
		web.Bind(rest.ReleaseBucket, s.releaseBucket),

		// The cluster
		web.Bind(rest.GetCluster, s.getCluster),
		web.Bind(rest.GetLane, s.getLane),
		web.Bind(rest.MoveLane, s.moveLane),
		web.Bind(rest.SetReplicationFactor, s.setReplicationFactor),
		web.Bind(rest.RecoverCluster, s.recoverCluster),
		web.Bind(rest.CreateInvitation, s.createInvitation),
		web.Bind(rest.GetInvitation, s.getInvitation),
		web.Bind(rest.DecideInvitation, s.decideInvitation),
		web.Bind(rest.ListInvitations, s.listInvitations),
		web.Bind(rest.RevokeInvitation, s.revokeInvitation),
		web.Bind(rest.GetUpgrade, s.getUpgrade),
		web.Bind(rest.FinalizeUpgrade, s.finalizeUpgrade),
		web.Bind(rest.GetCA, s.getCA),
		web.Bind(rest.RotateCA, s.rotateCA),
		web.Bind(rest.ChangeLocalDenylist, s.changeLocalDenylist),
		web.Bind(rest.ListNodes, s.listNodes),
		web.Bind(rest.GetNode, s.getNode),
		web.Bind(rest.DrainNode, s.nodeCommandHandler((*placement.View).DrainNode)),
		web.Bind(rest.UndrainNode, s.nodeCommandHandler((*placement.View).UndrainNode)),
		web.Bind(rest.RemoveNode, s.nodeCommandHandler((*placement.View).RemoveNode)),
		web.Bind(rest.ListAssignments, s.listShards),
		web.Bind(rest.ListMoves, s.listMoves),
		web.Bind(rest.MoveShard, s.moveShard),
		web.Bind(rest.CancelMove, s.cancelMove),
		web.Bind(rest.AbandonShard, s.abandonShard),
		web.Bind(rest.PausePlacement, s.placementCommandHandler(true)),
		web.Bind(rest.ResumePlacement, s.placementCommandHandler(false)),
	}
}

func (s *Server) getIndex(r *web.Request, _ rest.None) (rest.Binary, error) {
	r.Writer.Header().Set("Content-Type", "text/plain; charset=utf-8")
	io.WriteString(r.Writer, "felix\n\n/live\n/ready\n/metrics\n/debug/pprof/\n/v1/openapi.json\n/v1/whoami\n"+
		"/v1/tenants\n/v1/tenants/default/quota\n/v1/tenants/default/namespaces\n"+
		"/v1/tenants/default/namespaces/default/streams\n/v1/tenants/default/namespaces/default/caches\n/console/\n")
	return nil, nil
}

func getOpenAPI(*web.Request, rest.None) (rest.Object, error) { return rest.OpenAPI(), nil }
