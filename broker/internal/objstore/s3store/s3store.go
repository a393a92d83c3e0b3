// Package s3store stores objects in Amazon S3 or on a compatible server, with the library minio-go.
//
// It uses the first of these sources that has credentials, and renews temporary credentials:
//
//  1. AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN
//  2. the profile AWS_PROFILE in AWS_SHARED_CREDENTIALS_FILE or ~/.aws/credentials
//  3. the role of the pod, the container or the instance
//
// The region comes from the URL, from AWS_REGION or AWS_DEFAULT_REGION, or else from the server.
package s3store

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/httpstore"
)

// roleTimeout limits a request for a role's credentials. Outside a cloud, nothing responds to that request.
const roleTimeout = 5 * time.Second

// pageObjects is the default and the maximum number of objects in a response to ListObjectsV2.
const pageObjects = 1000

// A Store implements objstore.Store.
type Store struct {
	core           *minio.Core
	transport      httpstore.Transport
	bucket, prefix string
}

// New returns the store at l. It makes no request.
func New(l objstore.Location) (*Store, error) {
	if err := s3utils.CheckValidBucketName(l.Bucket); err != nil {
		return nil, err
	}
	transport := httpstore.NewTransport()
	scheme, host, _ := strings.Cut(cmp.Or(l.Endpoint, "https://s3.amazonaws.com"), "://")
	region := cmp.Or(l.Region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"))
	core, err := minio.NewCore(host, &minio.Options{
		Creds: credentials.NewChainCredentials([]credentials.Provider{
			&credentials.EnvAWS{},
			&credentials.FileAWSCredentials{},
			&credentials.IAM{Client: &http.Client{Transport: transport, Timeout: roleTimeout}, Region: region},
		}),
		Secure:     !strings.EqualFold(scheme, "http"),
		Transport:  httpstore.StoreTransport{Transport: transport},
		Region:     region,
		MaxRetries: httpstore.Attempts,
	})
	if err != nil {
		return nil, err
	}
	core.SetS3EnableDualstack(false) // the private DNS of many VPC endpoints lacks the dual-stack names
	return &Store{core: core, transport: transport, bucket: l.Bucket, prefix: l.Prefix}, nil
}

// CloseIdleConnections is called by objstore.Client.Close.
func (s *Store) CloseIdleConnections() { s.transport.CloseIdleConnections() }

// Put implements objstore.Store.
func (s *Store) Put(ctx context.Context, key string, data []byte) error {
	checksum := base64.StdEncoding.EncodeToString(httpstore.ContentMD5(data))
	_, err := s.core.PutObject(ctx, s.bucket, s.prefix+key, bytes.NewReader(data), int64(len(data)), checksum, "",
		minio.PutObjectOptions{DisableContentSha256: true})
	return convertError(err)
}

// Get implements objstore.Store.
func (s *Store) Get(ctx context.Context, key string, offset, length int64) ([]byte, error) {
	var options minio.GetObjectOptions
	if err := options.SetRange(offset, offset+length-1); err != nil {
		return nil, err
	}
	body, info, header, err := s.core.GetObject(ctx, s.bucket, s.prefix+key, options)
	if minio.ToErrorResponse(err).StatusCode == http.StatusRequestedRangeNotSatisfiable {
		return nil, nil // the object ends before offset
	}
	if err != nil {
		return nil, convertError(err)
	}
	return httpstore.ReadRange(body, info.Size, header.Get("Content-Range"), offset, length)
}

// List implements objstore.Store. After a full page, it continues from the last key instead of the continuation token.
// Some servers return tokens that end the listing early without an error, which would hide the newest restore points.
// See https://github.com/seaweedfs/seaweedfs/issues/8287.
func (s *Store) List(ctx context.Context, prefix string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		options := minio.ListObjectsOptions{Prefix: s.prefix + prefix, Recursive: true, FetchOwner: new(false)}
		for {
			listed := 0
			for info := range s.core.ListObjectsIter(ctx, s.bucket, options) {
				object := objstore.Object{Key: strings.TrimPrefix(info.Key, s.prefix), Bytes: info.Size, Modified: info.LastModified}
				if !yield(object, convertError(info.Err)) || info.Err != nil {
					return
				}
				listed++
				if listed == pageObjects {
					options.StartAfter = info.Key
					break
				}
			}
			if listed < pageObjects {
				break
			}
		}
		if ctx.Err() != nil {
			yield(objstore.Object{}, ctx.Err()) // the library ends a cancelled listing without an error
		}
	}
}

// Delete implements objstore.Store.
func (s *Store) Delete(ctx context.Context, key string) error {
	err := convertError(s.core.RemoveObject(ctx, s.bucket, s.prefix+key, minio.RemoveObjectOptions{}))
	if errors.Is(err, objstore.ErrNotFound) {
		return nil
	}
	return err
}

func convertError(err error) error {
	switch r := minio.ToErrorResponse(err); {
	case r.Code == "":
		return err
	case r.Code == minio.NoSuchBucket:
		return fmt.Errorf("%w (%s)", objstore.ErrNoBucket, r.Code)
	case r.Code == minio.NoSuchKey:
		return fmt.Errorf("%w (%s)", objstore.ErrNotFound, r.Code)
	case r.StatusCode == http.StatusForbidden:
		return fmt.Errorf("%s: %.200q; check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or the machine's role, which need "+
			"s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject", r.Code, r.Message)
	default:
		return fmt.Errorf("%s: %.200q", r.Code, r.Message)
	}
}
