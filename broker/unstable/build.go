package unstable

import "felix/broker/internal/catalog"

var thisBuild = catalog.ThisBuild()

// Build returns the cluster versions of this program.
func Build() catalog.Build { return thisBuild }
