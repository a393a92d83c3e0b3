//go:build !race

package requestfuzz

const isRaceBuild = false
