package wire

import "testing"

func TestFeatureWords(t *testing.T) {
	f := JoinFeatureWords(0x80000001, 0xE)
	if f != FeatureTopology|FeatureSecondWord|FeatureStreamDeleted|FeaturePublishWidth|FeatureExplicitShard {
		t.Errorf("JoinFeatureWords with the marker: %#x", uint64(f))
	}
	if f.LowWord() != 0x80000001 || f.HighWord() != 0xE {
		t.Errorf("words %#x %#x", f.LowWord(), f.HighWord())
	}
	if f := JoinFeatureWords(1, 0xE); f != FeatureTopology {
		t.Errorf("a second word without the marker is not ignored: %#x", uint64(f))
	}
	if hi := (FeatureTopology | FeatureInspect).HighWord(); hi != 0 {
		t.Errorf("HighWord without the marker is %#x", hi)
	}
}

// The second feature word and its marker are advertised only to a client that set the marker.
func TestFeaturesAdvertisedTo(t *testing.T) {
	serves := FeatureTopology | FeatureStreamShards | FeatureIdempotentProducer | FeatureErrorCodes | FeatureUnsupported |
		FeatureSequenceReused | FeaturePublishPipeline | FeatureStreamPublishWindow | FeatureShardOwners | FeatureSubscribeQueue |
		FeatureStreamDeleted | FeaturePublishWidth | FeatureExplicitShard
	with := serves.AdvertisedTo(JoinFeatureWords(0xFB77FFFF, 15))
	if with.LowWord() != 0xC006EA21 || with.HighWord() != 0xE {
		t.Errorf("to a client with the marker: %#x %#x", with.LowWord(), with.HighWord())
	}
	without := serves.AdvertisedTo(JoinFeatureWords(0x7B77FFFF, 15))
	if without != 0x4006EA21 {
		t.Errorf("to a client without the marker: %#x", uint64(without))
	}
	if got := (serves | FeatureSecondWord).AdvertisedTo(0); got != 0x4006EA21 {
		t.Errorf("marker advertised to a client that did not set it: %#x", uint64(got))
	}
	if got := (FeatureTopology | FeatureSecondWord).AdvertisedTo(FeatureSecondWord); got != FeatureTopology {
		t.Errorf("marker advertised without a second word: %#x", uint64(got))
	}
}
