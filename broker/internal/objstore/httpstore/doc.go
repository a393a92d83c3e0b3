// Package httpstore holds the HTTP code that the backends for S3 and Azure Blob Storage share.
package httpstore
