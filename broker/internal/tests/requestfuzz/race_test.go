//go:build race

package requestfuzz

const isRaceBuild = true
