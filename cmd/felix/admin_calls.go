package main

import (
	"context"
	"net/http"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

// This file sends the operations of package rest to the admin listener. Every method returns failures other than an
// *api.Error as a *userError.

// callAdmin is adminClient.call on a new client for the command.
func (a *app) callAdmin[B, R any](cmd *cobra.Command, call rest.Call[B, R], body B) (R, error) {
	return a.newAdminClient(cmd, call.Route.Method() != http.MethodGet).call(cmd.Context(), call, body)
}

// listAdmin is adminClient.list on a new client for the command.
func (a *app) listAdmin[T any](cmd *cobra.Command, call rest.Call[rest.None, api.List[T]]) ([]T, error) {
	return a.newAdminClient(cmd, readAccess).list(cmd.Context(), call)
}

// call sends a request and returns the body of the response.
func (c *adminClient) call[B, R any](ctx context.Context, call rest.Call[B, R], body B) (response R, err error) {
	var in, out any = body, &response
	if _, isAbsent := in.(rest.None); isAbsent {
		in = nil
	}
	if _, isAbsent := out.(*rest.None); isAbsent {
		out = nil
	}
	_, err = c.send(ctx, call.Target, in, out)
	return response, err
}

// send is like call, but takes any types, as api.Client.Do does. It is for a body that has only the fields of the
// flags that the user has set, and for callers that need the status.
func (c *adminClient) send(ctx context.Context, target rest.Target, body, out any) (status int, err error) {
	path, err := target.URL()
	if err != nil {
		return 0, c.explainRequestError(ctx, err)
	}
	return c.do(ctx, target.Route.Method(), path, body, out)
}

// do calls api.Client.Do.
func (c *adminClient) do(ctx context.Context, method, path string, body, out any) (status int, err error) {
	if c.resolveErr != nil {
		return 0, c.resolveErr
	}
	status, err = c.client.Do(ctx, method, path, body, out)
	return status, c.explainRequestError(ctx, err)
}

// list returns the items on all pages of a list.
func (c *adminClient) list[T any](ctx context.Context, call rest.Call[rest.None, api.List[T]]) ([]T, error) {
	return c.listAs[T](ctx, call.Target)
}

// listAs is like list, but decodes the items into any type.
func (c *adminClient) listAs[T any](ctx context.Context, target rest.Target) (all []T, err error) {
	if c.resolveErr != nil {
		return nil, c.resolveErr
	}
	path, err := target.Path()
	if err == nil {
		all, err = api.ListAll[T](ctx, &c.client, path, target.Query)
	}
	return all, c.explainRequestError(ctx, err)
}
