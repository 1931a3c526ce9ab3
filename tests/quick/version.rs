//! All parts of a release have the version of `Cargo.toml`.

use std::fs;

#[test]
fn all_parts_of_the_release_have_one_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (path, text) in [
        ("clients/python/src/quorate/__init__.py", format!("__version__ = \"{version}\"")),
        // The chart takes the tag of the image from `appVersion`.
        ("deploy/helm/quorate/Chart.yaml", format!("version: {version}\nappVersion: {version}")),
        ("proto/openapi.yaml", format!("  version: \"{version}\"")),
        ("docs/deployment.md", format!("quorate-{version}-")),
        ("docs/clients.md", format!("version = \"{version}\"")),
        ("docs/kubernetes.md", format!("QUORATE_TAG={version} ")),
        // With the tag of an earlier release, the chart does not prune users.
        ("docs/kubernetes.md", format!(" tag: {version}")),
        ("docs/kubernetes.md", format!("image.tag={version} ")),
        ("docs/upgrading.md", version.to_owned()),
    ] {
        assert!(fs::read_to_string(path).unwrap().contains(&text), "{path} lacks {text:?}");
    }
}
