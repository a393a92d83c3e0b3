package main

import (
	"context"
	"net/http"
	"time"

	"felix/broker/rest"
)

// brokerNow returns the current time on the broker's machine. An age that selects records must count from that time,
// because the local clock may be wrong. It sends one request, whose response has the time in whole seconds.
func (c *adminClient) brokerNow(ctx context.Context) (time.Time, error) {
	transport := &dateRecorder{RoundTripper: &c.transport}
	probe := adminClient{client: c.client, endpoint: c.endpoint, resolveErr: c.resolveErr}
	probe.client.Transport = transport
	_, err := probe.send(ctx, rest.GetLive.At().Target, nil, nil)
	now := time.Now()
	switch ahead := now.Sub(transport.date); {
	case transport.date.IsZero():
		return now, err
	case ahead >= 0 && ahead < 2*time.Second: // The clocks agree, and the local time is more precise.
		return now, nil
	}
	return transport.date, nil
}

// A dateRecorder is a transport that keeps the header Date of the last response, whatever its status.
type dateRecorder struct {
	http.RoundTripper
	date time.Time
}

// RoundTrip implements http.RoundTripper.
func (d *dateRecorder) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := d.RoundTripper.RoundTrip(r)
	if err == nil {
		d.date, _ = http.ParseTime(response.Header.Get("Date")) // a missing header gives the zero time
	}
	return response, err
}
