package broker

import (
	"context"

	"felix/broker/api"
	"felix/broker/internal/monitor"
)

// monitorBucket collects the state of the components that use the object store. It does not block.
func (b *Broker) monitorBucket() monitor.BucketStatus {
	s := monitor.BucketStatus{Status: b.bucketStatus()}
	if b.bucket != nil {
		s.Settings = b.bucket.Settings()
		s.Backup = b.archiver.Status()
		s.Uploads = b.offloader.Status()
		s.Cache = b.tierCache.Status()
		s.Sweeps = b.sweeper.Status()
	}
	return s
}

// bucketAdmin implements admin.Bucket.
type bucketAdmin struct{ broker *Broker }

func (a bucketAdmin) Report() api.Bucket                { return a.broker.monitor.BucketReport() }
func (a bucketAdmin) IsConfigured() bool                { return a.broker.bucket != nil }
func (a bucketAdmin) Check(ctx context.Context) error   { return a.broker.bucket.Check(ctx) }
func (a bucketAdmin) Release(ctx context.Context) error { return a.broker.bucket.Release(ctx) }

func (a bucketAdmin) BackUp(ctx context.Context, base bool) error {
	_, err := a.broker.archiver.BackUp(ctx, base)
	return err
}

func (a bucketAdmin) TakeOver(ctx context.Context, force bool) error {
	_, err := a.broker.bucket.TakeOver(ctx, force)
	return err
}
