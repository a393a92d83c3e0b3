package admin

import (
	"maps"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// setUser creates a user, or replaces its credentials.
func (s *Server) setUser(r *web.Request, body api.UserRequest) (api.User, error) {
	if (body.Password == "") == (len(body.Credentials) == 0) {
		return api.User{}, web.Invalidf("give either password or credentials for user %.80q", body.Name)
	}
	user := rbac.User{Name: body.Name, Credentials: make(map[string]rbac.SCRAMCredential)}
	for _, c := range body.Credentials {
		if _, isRepeated := user.Credentials[c.Mechanism]; isRepeated {
			return api.User{}, web.Invalidf("credentials has the mechanism %.40q twice; give it once", c.Mechanism)
		}
		user.Credentials[c.Mechanism] = rbac.SCRAMCredential{
			Iterations: c.Iterations, Salt: c.Salt, StoredKey: c.StoredKey, ServerKey: c.ServerKey,
		}
	}
	var err error
	if body.Password != "" {
		user.Credentials, err = auth.SaltPassword(body.Password)
	}
	if err == nil {
		_, err = s.applyRBACChange(r, rbac.Change{User: &user})
	}
	response := userJSON(s.config.Catalog.Access.Tenant(r.PathValue("tenant")), body.Name)
	return response, err
}

func (s *Server) deleteUser(r *web.Request, _ rest.None) (rest.None, error) {
	return nil, s.removeAccess(r, rbac.Change{User: &rbac.User{Name: r.PathValue("user")}})
}

func userJSON(t *rbac.Tenant, name string) api.User {
	mechanisms := append([]string{}, t.Users[name].Mechanisms()...)
	return api.User{Name: name, Principal: rbac.UserSubjectPrefix + name, Mechanisms: mechanisms}
}

func usersOf(t *rbac.Tenant, _ *rbac.Grants) (users []api.User) {
	for _, name := range slices.Sorted(maps.Keys(t.Users)) {
		users = append(users, userJSON(t, name))
	}
	return users
}
