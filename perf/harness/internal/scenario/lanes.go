package scenario

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"felix/broker/api"
)

// MoveLane asks a broker to make node the leader of a lane, and does not wait for the transfer. It also works with a
// broker of PinnedRevision, which has another route for the request.
func MoveLane(ctx context.Context, admin *api.Client, lane uint64, node string) error {
	path := fmt.Sprintf("/v1/cluster/lanes/%d/move", lane)
	_, err := admin.Do(ctx, http.MethodPost, path, api.LaneMoveRequest{Node: node}, nil)
	if rejection, ok := errors.AsType[*api.Error](err); ok && rejection.Reason == api.ReasonUnsupported {
		command := map[string]any{"verb": "move", "lane": lane, "node": node}
		_, err = admin.Do(ctx, http.MethodPost, "/v1/cluster/commands", command, nil)
	}
	return err
}
