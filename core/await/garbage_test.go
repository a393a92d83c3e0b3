package await

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"
)

func TestGarbageWaitsForTheLastReference(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		object := new([1024]byte)
		pointer := weak.Make(object)
		Discard(object)
		go func() {
			time.Sleep(5 * time.Millisecond)
			runtime.KeepAlive(object)
		}()
		Garbage(t)
		if pointer.Value() != nil {
			t.Error("the object is still reachable")
		}
	})
}
