package rest

import (
	"felix/broker/api"
	"felix/broker/rbac"
)

// The routes outside /v1/, which the OpenAPI document omits.
var (
	GetIndex = undocumented.add[None, Binary](Route{
		Pattern: "GET /{$}",
		Needs:   anyCaller,
	})
	GetLive = undocumented.add[None, Object](Route{
		Pattern: "GET /live",
		Needs:   public,
		Traits:  IgnoresCatalog | ForApplications,
	})
	GetReady = undocumented.add[None, api.Readiness](Route{
		Pattern: "GET /ready",
		Needs:   public, // The details require node.view.
		Traits:  IgnoresCatalog | ForApplications,
	})
	GetMetrics = undocumented.add[None, Binary](Route{
		Pattern: "GET /metrics",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
	})
	GetLog = undocumented.add[None, Binary](Route{
		Pattern: "GET /debug/log",
		Needs:   on("cluster", rbac.NodeManage),
	})
	GetStallDump = undocumented.add[None, Binary](Route{
		Pattern: "GET /debug/stall",
		Needs:   on("cluster", rbac.NodeManage),
	})
	GetProfile = undocumented.add[None, Binary](Route{
		Pattern: "GET /debug/pprof/",
		Needs:   on("cluster", rbac.NodeManage), // Profiles cost CPU and show the command line.
	})
	LookUpSymbols = undocumented.add[None, Binary](Route{
		Pattern: "POST /debug/pprof/",
		Needs:   on("cluster", rbac.NodeManage),
		Traits:  NeedsNoQuorum,
	})
	GetConsoleFile = undocumented.add[None, Binary](Route{
		Pattern: "GET /console/",
		Needs:   public, // static files without data
		Traits:  IgnoresCatalog,
	})
	GetSession = undocumented.add[None, any](Route{
		Pattern: "GET /console/session",
		Needs:   public,
		Traits:  ShowsStatus,
	})
	SignIn = undocumented.add[None, Object](Route{
		Pattern: "POST /console/session",
		Needs:   anyCaller,
		Traits:  NeedsNoQuorum | ServesRecovery,
	})
	SignOut = undocumented.add[None, None](Route{
		Pattern: "DELETE /console/session",
		Needs:   public,
		Traits:  IgnoresCatalog,
	})
	BeginCodeFlow = undocumented.add[CodeFlowRequest, Object](Route{
		Pattern: "POST /console/authorize/{tenant}",
		Needs:   public,
	})
	RedeemCode = undocumented.add[CodeFlowRequest, Object](Route{
		Pattern: "POST /console/redeem/{tenant}",
		Needs:   public, // The request carries an authorization code.
	})
	GetTrend = undocumented.add[None, Object](Route{
		Pattern: "GET /console/trend",
		Needs:   anyCaller, // filtered by health.TrendQuery.VisibleTo
	})
)

// A CodeFlowRequest is the request body of both steps of the OAuth authorization code flow. The console
// stores the state and the verifier between the steps, so that unauthenticated users consume
// no memory on the broker.
type CodeFlowRequest struct {
	Issuer       string `json:"issuer"`
	Code         string `json:"code"`
	PKCEVerifier string `json:"verifier"`
}
