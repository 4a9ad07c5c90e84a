"""The formats of snapshots, segment files and manifests."""
