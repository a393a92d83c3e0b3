// Package console tests the web console in headless Chromium. The package contains only tests.
// It is part of a nested module so that the root module does not depend on chromedp.
//
// The tests are skipped if chromium is not on the PATH, unless CI=true is set. The -heavy flag
// adds the slow tests, and -pictures DIR saves a screenshot of every page.
package console
