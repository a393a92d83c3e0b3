package objstore

import (
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// The schemes of URLs.
const (
	SchemeS3    = "s3"
	SchemeAzure = "azblob"
	SchemeFile  = "file"
	SchemeTest  = "test" // see Register
)

// maxURLBytes leaves room for felix's keys within the 1,024 bytes that both clouds allow in an object's name.
const maxURLBytes = 800

var (
	errSyntax      = errors.New("give s3://BUCKET/PREFIX, azblob://CONTAINER/PREFIX?account=NAME or file:///DIRECTORY")
	errCredentials = errors.New("the URL must not contain credentials; pass them in the environment")

	optionsByScheme = map[string][]string{
		SchemeS3:    {"endpoint", "region"},
		SchemeAzure: {"endpoint", "account"},
		SchemeTest:  {"endpoint"},
	}
	validName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)
)

// A Location is a parsed URL.
type Location struct {
	Scheme   string
	Bucket   string // empty for a directory
	Prefix   string // empty or with a trailing slash; the absolute path for a directory
	Endpoint string // an HTTP or HTTPS URL without a trailing slash, or empty for the cloud's own endpoint
	Region   string // only for S3
	Account  string // only for Azure
}

// String returns the URL without its options. Brokers that use the same objects have the same result, even if they
// reach the store through different endpoints.
func (l Location) String() string {
	return l.Scheme + "://" + path.Join(l.Bucket, l.Prefix)
}

// ParseURL parses one of the following forms. Its errors never quote text, which may contain a misplaced secret.
//
//	s3://BUCKET[/PREFIX][?region=REGION][&endpoint=URL]
//	azblob://CONTAINER[/PREFIX][?account=NAME][&endpoint=URL]
//	file:///DIRECTORY
func ParseURL(text string) (Location, error) {
	u, err := url.Parse(text)
	switch {
	case len(text) > maxURLBytes:
		return Location{}, fmt.Errorf("the URL has %d bytes; give at most %d", len(text), maxURLBytes)
	case err != nil || u.Fragment != "":
		return Location{}, errSyntax
	case u.User != nil:
		return Location{}, errCredentials
	case u.Scheme == SchemeFile:
		if u.Host != "" || u.RawQuery != "" || !path.IsAbs(u.Path) {
			return Location{}, errors.New("give an absolute path without options, such as file:///mnt/felix")
		}
		return Location{Scheme: SchemeFile, Prefix: path.Clean(u.Path)}, nil
	case optionsByScheme[u.Scheme] == nil || !validName.MatchString(u.Host):
		return Location{}, errSyntax
	}
	l := Location{Scheme: u.Scheme, Bucket: u.Host}
	if prefix := strings.Trim(u.Path, "/"); prefix != "" {
		if !isValidKey(prefix) {
			return Location{}, errors.New(`give a prefix in UTF-8 without the elements "", "." and ".."`)
		}
		l.Prefix = prefix + "/"
	}
	if err := l.parseOptions(u.RawQuery); err != nil {
		return Location{}, err
	}
	return l, nil
}

func (l *Location) parseOptions(query string) error {
	allowed := optionsByScheme[l.Scheme]
	options, err := url.ParseQuery(query)
	isValid := err == nil
	for name, values := range options {
		isValid = isValid && slices.Contains(allowed, name) && len(values) == 1 &&
			(name == "endpoint" || validName.MatchString(values[0]))
	}
	if !isValid {
		return fmt.Errorf("an option is unknown, repeated or malformed; give only %s, and pass credentials in the environment",
			strings.Join(allowed, " and "))
	}
	l.Region = options.Get("region")
	l.Account = options.Get("account")
	if !options.Has("endpoint") {
		return nil
	}
	l.Endpoint = strings.TrimRight(options.Get("endpoint"), "/")
	u, err := url.Parse(l.Endpoint)
	switch {
	case err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https":
		return errors.New("give an endpoint such as https://HOST:PORT")
	case u.User != nil || strings.ContainsAny(l.Endpoint, "?#"):
		return errCredentials
	case l.Scheme == SchemeS3 && u.Path != "":
		return errors.New("give an endpoint without a path, such as https://HOST:PORT")
	}
	return nil
}

// isValidKey reports whether key stays below the prefix in every backend.
func isValidKey(key string) bool { return key != "." && fs.ValidPath(key) }

// testStores maps a Location to its Store.
var testStores sync.Map

// Register makes store available to this process under a location with SchemeTest, until unregister is called.
// Tests can thereby pass a store to everything that takes a URL.
func Register(l Location, store Store) (unregister func()) {
	testStores.Store(l, store)
	return func() { testStores.Delete(l) }
}

// Registered returns the store that was passed to Register.
func Registered(l Location) (Store, error) {
	store, ok := testStores.Load(l)
	if !ok {
		return nil, errSyntax
	}
	return store.(Store), nil
}
