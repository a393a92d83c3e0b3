package admin

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"net/http"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
)

// This file serves the web console's static files. The design of the pages is described in console/app.js.

//go:embed console
var assets embed.FS

// assetsVersion returns a hash of the console's files. An open page reloads itself when the hash
// changes.
var assetsVersion = sync.OnceValue(func() string {
	hash := sha256.New()
	names, _ := fs.Glob(assets, "console/*") // reading embedded files cannot fail
	for _, name := range names {
		content, _ := assets.ReadFile(name)
		hash.Write(content)
	}
	return fmt.Sprintf("%.8x", hash.Sum(nil))
})

// compressedAssets returns the console's files in gzip format, by name.
var compressedAssets = sync.OnceValue(func() map[string][]byte {
	compressed := make(map[string][]byte)
	files, _ := assets.ReadDir("console") // reading embedded files cannot fail
	for _, file := range files {
		content, _ := assets.ReadFile("console/" + file.Name())
		var buffer bytes.Buffer
		w := gzip.NewWriter(&buffer)
		w.Write(content) // writing to a buffer cannot fail
		w.Close()
		compressed[file.Name()] = buffer.Bytes()
	}
	return compressed
})

const (
	// oauthRedirectPathPrefix, followed by the tenant name, is the path of the tenant's OAuth redirect
	// URI.
	oauthRedirectPathPrefix = "/console/return/"
	// contentSecurityPolicy allows only the console's own files, and forbids turning strings into
	// HTML or code.
	contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
		"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; " +
		"trusted-types 'none'"
)

func serveAsset(r *web.Request, _ rest.None) (rest.Binary, error) {
	name := strings.TrimPrefix(r.URL.Path, "/console/")
	if name == "" || strings.HasPrefix(r.URL.Path, oauthRedirectPathPrefix) {
		name = "index.html"
	}
	content, err := assets.ReadFile("console/" + name)
	if err != nil {
		return nil, web.NewError(http.StatusNotFound, api.CodeNotFound,
			fmt.Sprintf("the console has no file %.100q; open /console/", name))
	}
	header := r.Writer.Header()
	header.Set("Content-Security-Policy", contentSecurityPolicy)
	header.Set("Cross-Origin-Opener-Policy", "same-origin")
	header.Set("Referrer-Policy", "same-origin")
	header.Set("Cache-Control", "no-cache")
	header.Set("ETag", `W/"`+assetsVersion()+`"`) // weak, because it covers both encodings
	header.Set("Vary", "Accept-Encoding")
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		header.Set("Content-Encoding", "gzip")
		content = compressedAssets()[name]
	}
	http.ServeContent(r.Writer, r.Request, name, time.Time{}, bytes.NewReader(content))
	return nil, nil
}

func listProblemKinds(*web.Request, rest.None) (api.List[api.ProblemKind], error) {
	var kinds api.List[api.ProblemKind]
	for _, k := range health.ProblemKinds {
		kinds.Items = append(kinds.Items, api.ProblemKind{Code: k.Code, Title: k.Title, HelpPage: k.HelpPage()})
	}
	return kinds, nil
}
