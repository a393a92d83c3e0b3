package rest

import (
	"felix/broker/api"
	"felix/broker/rbac"
)

// The operations of the section "Permissions".
var (
	WhoAmI = permissions.add[None, api.Caller](Route{
		Pattern: "GET /v1/whoami",
		Needs:   anyCaller,
		Traits:  ForApplications,
		Summary: "Get your identity",
		Description: `Returns the caller's tenant, principal and groups, and the rules that apply
			to it.`,
	})
	ListRules = permissions.add[None, api.List[rbac.Rule]](Route{
		Pattern:     "GET " + tenantPath + "/rbac/policies",
		Needs:       anyIn("tenant", rbac.RBACView),
		Summary:     "List rules",
		Description: "Returns the tenant's rules that the caller may view, sorted by subject.",
		Query:       pageParameters,
	})
	AddRule = permissions.add[rbac.Rule, rbac.Rule](Route{
		Pattern: "POST " + tenantPath + "/rbac/policies",
		Needs:   anyIn("tenant", rbac.RBACPolicyManage), // rbac.Tenant.CheckChange checks the rule.
		Summary: "Add a rule",
		Description: `Allows a subject an action on an object. The standard roles cannot be
			changed. The subject's key, user or issuer must exist.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	RemoveRule = permissions.add[rbac.Rule, None](Route{
		Pattern: "DELETE " + tenantPath + "/rbac/policies",
		Needs:   anyIn("tenant", rbac.RBACPolicyManage),
		Summary: "Remove a rule",
		Description: `Removes the rule that the body describes. The change also applies to
			connected clients.`,
		Idempotence: idempotentDelete,
	})
	ListRoleBindings = permissions.add[None, api.List[rbac.RoleBinding]](Route{
		Pattern: "GET " + tenantPath + "/rbac/groupings",
		Needs:   anyIn("tenant", rbac.RBACView),
		Summary: "List role bindings",
		Description: `Returns the tenant's role bindings that the caller may view, sorted by
			subject.`,
		Query: pageParameters,
	})
	AddRoleBinding = permissions.add[rbac.RoleBinding, rbac.RoleBinding](Route{
		Pattern: "POST " + tenantPath + "/rbac/groupings",
		Needs:   anyIn("tenant", rbac.RBACAssignmentManage),
		Summary: "Add a role binding",
		Description: `Gives the subject in ~user~ a role, such as ~role:publisher~. A binding
			that would create a cycle of roles fails with ~invalid_request~. The subject's key, user or
			issuer must exist.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	RemoveRoleBinding = permissions.add[rbac.RoleBinding, None](Route{
		Pattern: "DELETE " + tenantPath + "/rbac/groupings",
		Needs:   anyIn("tenant", rbac.RBACAssignmentManage),
		Summary: "Remove a role binding",
		Description: `Removes the role binding that the body describes. The change also applies
			to connected clients.`,
		Idempotence: idempotentDelete,
	})
	ExplainAccess = permissions.add[None, api.AccessCheck](Route{
		Pattern: "GET " + tenantPath + "/rbac/why",
		Needs:   on("tenant", rbac.RBACView),
		Summary: "Explain an access decision",
		Description: `Reports whether a principal may perform an action. The response contains
			the rule that allows the action, or else a rule that would allow it. In a cluster,
			the broker first updates its catalog from a quorum, so the response confirms that a
			revocation has been committed.`,
		Query: []Parameter{
			{"subject", "string", `Required. The principal, such as ~key:shop~. Repeat the
				parameter to add the principal's groups.`},
			{"action", "string", "Required. The action, such as ~stream.publish~."},
			{"object", "string", "Required. The object, such as ~stream:default/default/orders~."},
		},
	})
	ListDenylist = permissions.add[None, api.List[api.DenylistEntry]](Route{
		Pattern:     "GET " + tenantPath + "/denylist",
		Needs:       on("tenant", rbac.RBACView),
		Summary:     "List the denylist",
		Description: `Returns the principals and groups that are denied all access to the tenant.`,
		Query:       pageParameters,
	})
	AddToDenylist = permissions.add[api.DenylistEntry, api.RevokeResult](Route{
		Pattern: "POST " + tenantPath + "/refresh-tokens/revoke",
		Needs:   on("tenant", rbac.RBACAssignmentManage),
		Summary: "Add a subject to the denylist",
		Description: `Denies a principal or group all access, whichever credential it presents.
			The subject ~*~ instead revokes all tokens that felix has issued for the tenant so
			far. Despite the name of the path, the operation is not limited to refresh tokens.`,
		Idempotence: `Repeating the request is safe, except that ~*~ also revokes the tokens that
			were issued in the meantime.`,
	})
	RemoveFromDenylist = permissions.add[api.DenylistEntry, None](Route{
		Pattern:     "DELETE " + tenantPath + "/denylist",
		Needs:       on("tenant", rbac.RBACAssignmentManage),
		Summary:     "Remove a subject from the denylist",
		Description: "Lets the principal or group in the body authenticate again.",
		Idempotence: idempotentDelete,
	})
	ListAudit = permissions.add[None, api.List[api.AuditEvent]](Route{
		Pattern: "GET " + tenantPath + "/audit",
		Needs:   on("tenant", rbac.RBACView),
		Summary: "List a tenant's audit events",
		Description: `Returns the tenant's administrative changes and rejected requests, oldest
			first. A page can be empty and still have a ~next_cursor~.`,
		Query: auditParameters,
	})
	ListAllAudit = permissions.add[None, api.List[api.AuditEvent]](Route{
		Pattern: "GET /v1/audit",
		Needs:   on("cluster", rbac.ClusterManage),
		Summary: "List all audit events",
		Description: `Returns the audit events of all tenants and of the cluster, oldest first. A
			page can be empty and still have a ~next_cursor~.`,
		Query: auditParameters,
	})
)

// The operations of the section "Keys and tokens".
var (
	ListKeys = keys.add[None, api.List[api.Key]](Route{
		Pattern: "GET " + tenantPath + "/keys",
		Needs:   on("tenant", rbac.RBACView),
		Summary: "List API keys",
		Description: `Returns the names and expiry times of the tenant's API keys, without their
			secrets.`,
		Query: pageParameters,
	})
	CreateKey = keys.add[api.KeyRequest, api.Key](Route{
		Pattern: "POST " + tenantPath + "/keys",
		Needs:   on("tenant", rbac.RBACAssignmentManage),
		Summary: "Create or rotate an API key",
		Description: `Creates a key, or replaces the secret of an existing key if
			~old_expires_in_seconds~ is set. Only this response contains the secret, because the
			broker stores only a hash. A new key has no permissions; grant them to the subject
			~key:NAME~. Only a key that turns authentication on, and is requested without a credential
			or the admin socket, gets the roles ~admin~ and ~operator~.`,
		Idempotence: `It is not idempotent: repeating a creation fails with ~conflict~, and
			repeating a rotation generates another secret.`,
		Statuses: []int{201},
	})
	DeleteKey = keys.add[None, None](Route{
		Pattern: "DELETE " + tenantPath + "/keys/{key}",
		Needs:   on("tenant", rbac.RBACAssignmentManage),
		Summary: "Delete an API key",
		Description: `Deletes the key and its permissions, and revokes the tokens that were
			issued for it. A key that tries to delete itself gets ~conflict~.`,
		Idempotence: idempotentDelete,
		Query: []Parameter{
			{"revision", "integer", "Fails with ~conflict~ unless the key has this ~revision~."},
		},
	})
	ListUsers = keys.add[None, api.List[api.User]](Route{
		Pattern: "GET " + tenantPath + "/users",
		Needs:   on("tenant", rbac.RBACView),
		Summary: "List users",
		Description: `Returns the users that can log in with a password, without
			their credentials.`,
		Query: pageParameters,
	})
	SetUser = keys.add[api.UserRequest, api.User](Route{
		Pattern: "POST " + tenantPath + "/users",
		Needs:   on("tenant", rbac.RBACAssignmentManage),
		Summary: "Create a user or set its password",
		Description: `Stores a salted password, or imports salted credentials. Replacing a credential
			closes the user's connections. The caller must hold all permissions of the subject
			~user:NAME~. A user that turns authentication on gets roles as such a key does.`,
		Idempotence: `Repeating it with a password chooses a new salt, and so closes the user's connections.`,
	})
	DeleteUser = keys.add[None, None](Route{
		Pattern: "DELETE " + tenantPath + "/users/{user}",
		Needs:   on("tenant", rbac.RBACAssignmentManage),
		Summary: "Delete a user",
		Description: `Deletes the user with its roles, rules and quota, closes its connections, and ends
			its transactions and leases.`,
		Idempotence: idempotentDelete,
	})
	ExchangeToken = keys.add[api.ExchangeRequest, api.Tokens](Route{
		Pattern: "POST " + tenantPath + "/token/exchange",
		Needs:   public, // The handler verifies the credential.
		Traits:  ForApplications | HasOptionalBody,
		Summary: "Exchange a credential for a felix token",
		Description: `Issues a felix token for the API key or identity provider token in the
			~Authorization~ header. The optional body restricts the token's permissions. A token
			for this HTTP API needs the ~audience~ ~felix-controlplane~. Only a provider's token
			also yields a refresh token. It fails with ~forbidden~ if the token would have no
			permissions.`,
		Idempotence: "Repeating the request is safe and issues another token.",
	})
	RefreshToken = keys.add[api.RefreshRequest, api.Tokens](Route{
		Pattern: "POST " + tenantPath + "/token/refresh",
		Needs:   public,
		Traits:  ForApplications | HasOptionalBody,
		Summary: "Refresh a felix token",
		Description: `Exchanges the refresh token in the body for a new felix token and a new
			refresh token. Both expire at the latest with the provider's token that began the login.`,
		Idempotence: `If the response is lost or has the status 503, you may repeat the request
			once within 30 seconds. Any other reuse of a refresh token revokes all tokens of the same login.`,
	})
	ListIssuers = keys.add[None, api.List[rbac.Issuer]](Route{
		Pattern:     "GET " + tenantPath + "/idp-issuers",
		Needs:       on("tenant", rbac.TenantManage),
		Summary:     "List identity providers",
		Description: "Returns the identity providers that the tenant trusts, sorted by URL.",
		Query:       pageParameters,
	})
	AddIssuer = keys.add[rbac.Issuer, rbac.Issuer](Route{
		Pattern: "POST " + tenantPath + "/idp-issuers",
		Needs:   on("tenant", rbac.TenantManage),
		Summary: "Add or replace an identity provider",
		Description: `Trusts the provider, or replaces its settings. The broker first fetches the
			provider's keys. It rejects an invalid configuration with ~invalid_request~, but
			accepts a provider that is merely unreachable.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	RemoveIssuer = keys.add[None, None](Route{
		Pattern: "DELETE " + tenantPath + "/idp-issuers/{issuer}",
		Needs:   on("tenant", rbac.TenantManage),
		Summary: "Remove an identity provider",
		Description: `Stops trusting the provider, and deletes the permissions of its groups.
			Its users lose access immediately.`,
		Idempotence: idempotentDelete,
	})
	TestIssuer = keys.add[api.IssuerTestRequest, api.IssuerTestResult](Route{
		Pattern: "POST " + tenantPath + "/idp-issuers/{issuer}/test",
		Needs:   on("tenant", rbac.TenantManage),
		Traits:  NeedsNoQuorum,
		Summary: "Test an identity provider",
		Description: `Fetches the provider's keys and returns their IDs. If the body contains a
			token, the response also shows the identity in that token. It fails with ~busy~ if
			the keys cannot be fetched.`,
		Idempotence: idempotent,
	})
	GetJWKS = keys.add[None, Object](Route{
		Pattern: "GET " + tenantPath + "/.well-known/jwks.json",
		Needs:   anyIn("tenant", rbac.AllActions),
		Summary: "Get a tenant's public keys",
		Description: `Returns the JSON Web Key Set that verifies the tenant's felix tokens. It needs
			a credential, because the keys would reveal that the tenant exists.`,
	})
	ListSigningKeys = keys.add[None, api.List[api.SigningKey]](Route{
		Pattern: "GET " + tenantPath + "/signing-keys",
		Needs:   on("tenant", rbac.TenantManage),
		Summary: "List signing keys",
		Description: `Returns the IDs of the keys that verify the tenant's felix tokens, and
			marks the active key, which signs new tokens.`,
		Query: pageParameters,
	})
	CreateSigningKey = keys.add[None, api.SigningKey](Route{
		Pattern: "POST " + tenantPath + "/signing-keys",
		Needs:   on("tenant", rbac.TenantManage),
		Summary: "Create a signing key",
		Description: `Creates an inactive key, so that verifiers can fetch its public key before
			it signs a token. A tenant's first key is active immediately.`,
		Idempotence: "It is not idempotent: every request creates another key.",
		Statuses:    []int{201},
	})
	ActivateSigningKey = keys.add[None, api.SigningKey](Route{
		Pattern: "POST " + tenantPath + "/signing-keys/{kid}/activate",
		Needs:   on("tenant", rbac.TenantManage),
		Summary: "Activate a signing key",
		Description: `Signs new tokens with this key. Tokens that other keys have signed stay
			valid.`,
		Idempotence: idempotent,
	})
	DeleteSigningKey = keys.add[None, None](Route{
		Pattern: "DELETE " + tenantPath + "/signing-keys/{kid}",
		Needs:   on("tenant", rbac.TenantManage),
		Summary: "Delete a signing key",
		Description: `Deletes the key, so that the tokens that it has signed are rejected.
			Deleting the active key fails with ~conflict~.`,
		Idempotence: idempotentDelete,
	})
	RotateSecret = keys.add[api.RotateSecretRequest, None](Route{
		Pattern:     "POST /v1/cluster/rotate-secret",
		Needs:       on("cluster", rbac.ClusterManage),
		AuditAction: "rotate_secret",
		Summary:     "Rotate the token signing secret",
		Description: `Replaces the secret from which the signing keys of all tenants are derived.
			Existing tokens stay valid until they expire, unless ~leaked~ is true. API keys are
			not affected.`,
		Idempotence: "It is not idempotent: every request generates another secret.",
	})
)
