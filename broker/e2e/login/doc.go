// Package login tests "felix login" and token validation against a certified OpenID provider
// (zitadel/oidc) that runs in the test process. The package contains only tests. It is part of a
// nested module so that the root module does not depend on the provider.
package login
