package main

// The project's owner sets these values before the first public release; see "Release" in BUILD.md.
const (
	// projectLicense is the SPDX expression of felix's license. While it is empty, the artifacts
	// name no license.
	projectLicense = ""

	// packageMaintainer is the maintainer of the Debian and RPM packages.
	packageMaintainer = "felix <felix@localhost>"
)
