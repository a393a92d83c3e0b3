package scenario

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"slices"

	"golang.org/x/perf/benchmath"

	"felix/perf/load"
)

// Turns returns the indexes of the sides of a comparison in their order for one round. The order
// rotates between rounds (A B, B A, ...), so that drift in machine speed affects all sides equally.
func Turns(round, sides int) (order []int) {
	for turn := range sides {
		order = append(order, (round+turn)%sides)
	}
	return order
}

// Interleave measures each side once per round in the order of Turns, and returns the results by
// side. It starts with an additional round as a warm-up, whose results it discards.
func Interleave[T any](rounds int, sides ...func() T) [][]T {
	results := make([][]T, len(sides))
	for round := range 1 + rounds {
		for _, side := range Turns(round, len(sides)) {
			result := sides[side]()
			if round > 0 {
				results[side] = append(results[side], result)
			}
		}
	}
	return results
}

func newSample[T ~int64 | ~float64](values []T) *benchmath.Sample {
	var floats []float64
	for _, value := range values {
		floats = append(floats, float64(value))
	}
	return benchmath.NewSample(floats, &benchmath.DefaultThresholds)
}

// Median returns the median as benchstat reports it, or 0 if there are no values.
func Median[T ~int64 | ~float64](values []T) T {
	if len(values) == 0 {
		return 0
	}
	return T(benchmath.AssumeNothing.Summary(newSample(values), 0.95).Center)
}

// Differ reports whether the Mann-Whitney U test finds a difference at the 5 % level.
func Differ(a, b []float64) bool {
	test := benchmath.AssumeNothing.Compare(newSample(a), newSample(b))
	return test.P < test.Alpha
}

// Percentile returns the smallest sample that is not exceeded by p percent of the samples. It sorts
// samples, which must not be empty.
func Percentile[T cmp.Ordered](samples []T, p int) T {
	slices.Sort(samples)
	return samples[(len(samples)*p+99)/100-1]
}

// RunIsolated executes one run of c on a new broker process, and then drains the process. It returns an error if the
// run is invalid or was interrupted.
func RunIsolated[T load.Target](
	ctx context.Context, broker load.ProcessConfig, newTarget func(*load.Process) T, c load.Config,
) (load.Metrics, error) {
	p, err := load.StartProcess(ctx, broker)
	if err != nil {
		return load.Metrics{}, err
	}
	report, err := load.Run(ctx, newTarget(p), c)
	if err != nil {
		return load.Metrics{}, errors.Join(err, p.Stop())
	}
	run := report.Runs[0]
	if run.Invalid || run.Interrupted {
		err = fmt.Errorf("the run is void or was interrupted: %q", append(run.InvalidReasons, run.Warnings...))
	}
	return run.Metrics, errors.Join(err, p.Stop())
}

// RetryLonger calls RunIsolated until it succeeds, at most three times. After each failure it logs the
// error and doubles the duration of c. Errors start with name.
func RetryLonger[T load.Target](
	ctx context.Context, name string, broker load.ProcessConfig, newTarget func(*load.Process) T, c load.Config,
) (metrics load.Metrics, err error) {
	for attempt := 1; attempt <= 3 && ctx.Err() == nil; attempt++ {
		metrics, err = RunIsolated(ctx, broker, newTarget, c)
		if err == nil {
			return metrics, nil
		}
		log.Printf("%s: attempt %d failed: %v", name, attempt, err)
		c.Duration *= 2
	}
	return metrics, fmt.Errorf("%s: %w", name, cmp.Or(err, ctx.Err()))
}
