// Package azurestore stores objects as block blobs in Azure Blob Storage, with Microsoft's library.
//
// The account comes from the URL or from AZURE_STORAGE_ACCOUNT. The first of these credentials is used:
//
//  1. AZURE_STORAGE_KEY
//  2. AZURE_STORAGE_SAS_TOKEN
//  3. AZURE_STORAGE_CONNECTION_STRING, which also names the account and the endpoint
//  4. the library's default chain: a service principal in the environment, a workload identity, a managed identity, or
//     the login of the Azure CLI
package azurestore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/httpstore"
)

// retryDelay is the pause before a request's second attempt, as in package s3store's library.
const retryDelay = 200 * time.Millisecond

// A Store implements objstore.Store.
type Store struct {
	container *container.Client
	http      *http.Client
	prefix    string
}

// New returns the store at l. It makes no request.
func New(l objstore.Location) (*Store, error) {
	transport := httpstore.NewTransport()
	httpClient := &http.Client{Transport: httpstore.StoreTransport{Transport: transport}}
	client, err := newClient(l, transport, &container.ClientOptions{ClientOptions: policy.ClientOptions{
		Transport: httpClient,
		Retry:     policy.RetryOptions{MaxRetries: httpstore.Attempts - 1, RetryDelay: retryDelay},
	}})
	if err != nil {
		return nil, err
	}
	return &Store{container: client, http: httpClient, prefix: l.Prefix}, nil
}

func newClient(
	l objstore.Location, identityTransport http.RoundTripper, options *container.ClientOptions,
) (*container.Client, error) {
	account := cmp.Or(l.Account, os.Getenv("AZURE_STORAGE_ACCOUNT"))
	key := os.Getenv("AZURE_STORAGE_KEY")
	token := os.Getenv("AZURE_STORAGE_SAS_TOKEN")
	connection := os.Getenv("AZURE_STORAGE_CONNECTION_STRING")
	address := cmp.Or(l.Endpoint, "https://"+account+".blob.core.windows.net") + "/" + l.Bucket
	switch {
	case key == "" && token == "" && connection != "":
		if l.Account != "" || l.Endpoint != "" {
			return nil, errors.New("both the URL and AZURE_STORAGE_CONNECTION_STRING name the account; " +
				"remove the URL's options or the variable")
		}
		client, err := container.NewClientFromConnectionString(connection, l.Bucket, options)
		if err != nil {
			return nil, errors.New("AZURE_STORAGE_CONNECTION_STRING is malformed; copy it from the storage account")
		}
		return client, nil
	case account == "":
		return nil, errors.New("the storage account is unknown; add ?account=NAME, or set AZURE_STORAGE_ACCOUNT")
	case key != "":
		credential, err := container.NewSharedKeyCredential(account, key)
		if err != nil {
			return nil, errors.New("AZURE_STORAGE_KEY is not in base64; copy it from the storage account")
		}
		return container.NewClientWithSharedKeyCredential(address, credential, options)
	case token != "":
		return container.NewClientWithNoCredential(address+"?"+strings.TrimPrefix(token, "?"), options)
	}
	credential, err := azidentity.NewDefaultAzureCredential(&azidentity.DefaultAzureCredentialOptions{
		ClientOptions: policy.ClientOptions{Transport: &http.Client{Transport: identityTransport}},
	})
	if err != nil {
		return nil, err
	}
	return container.NewClient(address, credential, options)
}

// CloseIdleConnections is called by objstore.Client.Close.
func (s *Store) CloseIdleConnections() { s.http.CloseIdleConnections() }

func (s *Store) blob(key string) *blockblob.Client {
	return s.container.NewBlockBlobClient(s.prefix + key)
}

// Put implements objstore.Store.
func (s *Store) Put(ctx context.Context, key string, data []byte) error {
	_, err := s.blob(key).Upload(ctx, streaming.NopCloser(bytes.NewReader(data)), &blockblob.UploadOptions{
		TransactionalValidation: blob.TransferValidationTypeMD5(httpstore.ContentMD5(data)),
	})
	return convertError(err)
}

// Get implements objstore.Store.
func (s *Store) Get(ctx context.Context, key string, offset, length int64) ([]byte, error) {
	r, err := s.blob(key).DownloadStream(ctx, &blob.DownloadStreamOptions{Range: blob.HTTPRange{Offset: offset, Count: length}})
	if r, ok := errors.AsType[*azcore.ResponseError](err); ok && r.StatusCode == http.StatusRequestedRangeNotSatisfiable {
		return nil, nil // the object ends before offset
	}
	if err != nil {
		return nil, convertError(err)
	}
	return httpstore.ReadRange(r.Body, *cmp.Or(r.ContentLength, new(int64(-1))), *cmp.Or(r.ContentRange, new("")), offset, length)
}

// List implements objstore.Store.
func (s *Store) List(ctx context.Context, prefix string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		pager := s.container.NewListBlobsFlatPager(&container.ListBlobsFlatOptions{Prefix: new(s.prefix + prefix)})
		for pager.More() {
			page, err := pager.NextPage(ctx)
			if err == nil && !isWellFormed(page.Segment) {
				err = errors.New("the response is not a listing of blobs; check the endpoint")
			}
			if err != nil {
				yield(objstore.Object{}, convertError(err))
				return
			}
			for _, item := range page.Segment.BlobItems {
				object := objstore.Object{
					Key:      strings.TrimPrefix(*item.Name, s.prefix),
					Bytes:    *item.Properties.ContentLength,
					Modified: *item.Properties.LastModified,
				}
				if !yield(object, nil) {
					return
				}
			}
		}
	}
}

// isWellFormed reports whether a page has all the fields that List reads.
func isWellFormed(page *container.BlobFlatListSegment) bool {
	if page == nil {
		return false
	}
	for _, item := range page.BlobItems {
		if p := item.Properties; item.Name == nil || p == nil || p.ContentLength == nil || p.LastModified == nil {
			return false
		}
	}
	return true
}

// Delete implements objstore.Store.
func (s *Store) Delete(ctx context.Context, key string) error {
	_, err := s.blob(key).Delete(ctx, nil)
	if isNotFound(err) {
		return nil
	}
	return convertError(err)
}

func isNotFound(err error) bool {
	return bloberror.HasCode(err, bloberror.BlobNotFound)
}

// convertError returns a single line without the request's URL, which may contain a SAS token.
func convertError(err error) error {
	if err == nil {
		return nil
	}
	if u, ok := errors.AsType[*url.Error](err); ok {
		return u.Err
	}
	switch r, ok := errors.AsType[*azcore.ResponseError](err); {
	case !ok:
		return fmt.Errorf("%.1000s", strings.Join(strings.Fields(err.Error()), " "))
	case bloberror.HasCode(err, bloberror.ContainerNotFound, bloberror.ContainerBeingDeleted):
		return fmt.Errorf("%w (%s)", objstore.ErrNoBucket, r.ErrorCode)
	case isNotFound(err):
		return fmt.Errorf("%w (%s)", objstore.ErrNotFound, r.ErrorCode)
	case r.StatusCode == http.StatusForbidden || r.StatusCode == http.StatusUnauthorized:
		return fmt.Errorf("%s; check the AZURE_STORAGE_ variables, or give the machine's identity the role "+
			"Storage Blob Data Contributor", r.ErrorCode)
	default:
		return fmt.Errorf("status %d %s", r.StatusCode, r.ErrorCode)
	}
}
