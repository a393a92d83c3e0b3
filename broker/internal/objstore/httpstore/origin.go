package httpstore

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"strings"

	"felix/broker/internal/objstore"
)

// This file tells the responses of a store from those of a proxy in front of it. The libraries trust the status code:
// they take any 404 for a missing object, and any page for an object or for an empty listing.

// maxInspectedBytes limits the part of a body that is read to identify it.
const maxInspectedBytes = 64 << 10

// A StoreTransport carries the requests to the store itself, but not those for credentials. It replaces a response
// from which a caller could conclude something, but which the store has not made, with objstore.ErrForeignResponse.
type StoreTransport struct{ Transport }

// RoundTrip implements http.RoundTripper.
func (t StoreTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := t.Transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	body := response.Body
	var inspected bytes.Buffer
	if isForeign(request, response, xml.NewDecoder(io.TeeReader(io.LimitReader(body, maxInspectedBytes), &inspected))) {
		body.Close()
		return nil, fmt.Errorf("%w (status %d, content type %.80q); check the endpoint and any proxy",
			objstore.ErrForeignResponse, response.StatusCode, response.Header.Get("Content-Type"))
	}
	if inspected.Len() > 0 {
		response.Body = readCloser{io.MultiReader(&inspected, body), body}
	}
	return response, nil
}

// isForeign reports whether a response lacks what both S3 and Azure Blob Storage send. It does not rely on their
// request IDs, which some compatible servers omit.
func isForeign(request *http.Request, response *http.Response, body *xml.Decoder) bool {
	status, header := response.StatusCode, response.Header
	switch {
	case status == http.StatusNotFound || status == http.StatusRequestedRangeNotSatisfiable:
		return header.Get("X-Ms-Error-Code") == "" && !isErrorDocument(body)
	case status >= http.StatusMultipleChoices:
		return false // The request fails in any case.
	case strings.Contains(strings.ToLower(header.Get("Content-Type")), "html"):
		return true
	case request.Method == http.MethodPut:
		return header.Get("ETag") == ""
	case request.Method == http.MethodDelete:
		return status != http.StatusNoContent && status != http.StatusAccepted
	case request.URL.Query().Has("list-type"):
		return !strings.HasPrefix(rootElement(body), "List") // ListBucketResult, which some servers spell differently
	case request.URL.Query().Has("comp"):
		return rootElement(body) != "EnumerationResults"
	case request.URL.Query().Has("location"):
		return !strings.Contains(rootElement(body), "Location")
	}
	return header.Get("ETag") == "" && header.Get("Content-Range") == ""
}

func isErrorDocument(body *xml.Decoder) bool {
	var document struct {
		XMLName xml.Name `xml:"Error"`
		Code    string
	}
	return body.Decode(&document) == nil && document.Code != ""
}

// rootElement returns the name of a document's first element, or "" if it has none.
func rootElement(body *xml.Decoder) string {
	for {
		token, err := body.Token()
		if err != nil {
			return ""
		}
		if start, ok := token.(xml.StartElement); ok {
			return start.Name.Local
		}
	}
}
