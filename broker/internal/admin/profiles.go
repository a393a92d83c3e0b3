package admin

import (
	"net/http"
	"net/http/pprof"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
)

const maxProfileDuration = 60 * time.Second

// getProfile serves net/http/pprof, limited to maxProfileDuration. Package pprof extends the write
// deadline itself. The read deadline is cleared here, because its expiry would cancel the request
// while the profile is running.
func getProfile(r *web.Request, _ rest.None) (rest.Binary, error) {
	if text := r.FormValue("seconds"); text != "" {
		seconds, err := strconv.ParseFloat(text, 64)
		if err != nil || !(seconds > 0 && seconds <= maxProfileDuration.Seconds()) {
			return nil, web.Invalidf("seconds is %q; give a number above 0, at most %v", text,
				maxProfileDuration.Seconds())
		}
	}
	if err := http.NewResponseController(r.Writer).SetReadDeadline(time.Time{}); err != nil {
		return nil, web.NewError(http.StatusInternalServerError, api.CodeInternal,
			"clear the connection's read deadline: "+err.Error())
	}
	switch strings.TrimPrefix(r.URL.Path, "/debug/pprof/") {
	case "cmdline":
		pprof.Cmdline(r.Writer, r.Request)
	case "profile":
		pprof.Profile(r.Writer, r.Request)
	case "symbol":
		pprof.Symbol(r.Writer, r.Request)
	case "trace":
		pprof.Trace(r.Writer, r.Request)
	default:
		pprof.Index(r.Writer, r.Request)
	}
	return nil, nil
}

func lookUpSymbols(r *web.Request, _ rest.None) (rest.Binary, error) {
	pprof.Symbol(r.Writer, r.Request)
	return nil, nil
}
