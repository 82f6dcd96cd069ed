//! Writes the image to a file that every tool can load: an OCI layout with an additional index for `docker load`.
//!
//! buildah writes the image in Docker's format, and this module then replaces the media types by those of OCI. If
//! buildah wrote the OCI format itself, it would drop the health check, although Docker also reads health checks from
//! OCI images.

use std::fs;
use std::path::Path;

use anyhow::Context;
use serde_json::{Value, json};

use crate::release::sha256;

/// Files and folders of a layout.
pub(super) const LAYOUT_ENTRIES: [&str; 4] = ["blobs", "index.json", "manifest.json", "oci-layout"];
/// Docker's types of the parts, and the OCI types that replace them.
const MEDIA_TYPES: [(&str, &str); 3] = [
    ("docker.distribution.manifest.v2+json", "oci.image.manifest.v1+json"),
    ("docker.container.image.v1+json", "oci.image.config.v1+json"),
    ("docker.image.rootfs.diff.tar.gzip", "oci.image.layer.v1.tar+gzip"),
];

/// Creates the layout in the folder `to`, from an image that was pushed to `dir:from`. `name`: name with tag.
pub(super) fn write_oci_layout(from: &Path, to: &Path, name: &str) -> anyhow::Result<()> {
    let blobs = to.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let manifest = MEDIA_TYPES
        .iter()
        .fold(fs::read_to_string(from.join("manifest.json"))?, |text, (docker, oci)| text.replace(docker, oci));
    let parsed: Value = serde_json::from_str(&manifest).context("the manifest of the image")?;
    let config = move_blob(from, &blobs, parsed.get("config").context("the image has no configuration")?)?;
    let layers = parsed.get("layers").and_then(Value::as_array).context("the image has no layers")?;
    let layers: Vec<String> = layers.iter().map(|layer| move_blob(from, &blobs, layer)).collect::<Result<_, _>>()?;
    let temp_path = to.join("new");
    fs::write(&temp_path, &manifest)?;
    let digest = sha256(&temp_path)?;
    fs::rename(temp_path, blobs.join(&digest))?;
    let index = json!({ "schemaVersion": 2, "manifests": [{
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "digest": format!("sha256:{digest}"),
        "size": manifest.len(),
        "annotations": {
            "io.containerd.image.name": format!("docker.io/library/{name}"),
            "org.opencontainers.image.ref.name": name.rsplit(':').next(),
        },
    }] });
    fs::write(to.join("index.json"), index.to_string())?;
    fs::write(to.join("oci-layout"), json!({ "imageLayoutVersion": "1.0.0" }).to_string())?;
    fs::write(
        to.join("manifest.json"),
        json!([{ "Config": config, "RepoTags": [name], "Layers": layers }]).to_string(),
    )?;
    Ok(())
}

/// Returns the path of the blob within the layout.
fn move_blob(from: &Path, blobs: &Path, descriptor: &Value) -> anyhow::Result<String> {
    let digest =
        descriptor.pointer("/digest").and_then(Value::as_str).and_then(|digest| digest.strip_prefix("sha256:"));
    let digest = digest.context("a part of the image has no digest")?;
    fs::rename(from.join(digest), blobs.join(digest))?;
    Ok(format!("blobs/sha256/{digest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_and_oci_indexes_reference_same_blobs() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        fs::create_dir(&from).unwrap();
        let descriptor = |digest: &str| {
            json!({ "mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip",
            "size": 1, "digest": format!("sha256:{digest}") })
        };
        for digest in ["c", "l"] {
            fs::write(from.join(digest), digest).unwrap();
        }
        fs::write(
            from.join("manifest.json"),
            json!({ "config": descriptor("c"), "layers": [descriptor("l")] }).to_string(),
        )
        .unwrap();
        write_oci_layout(&from, &to, "wukongim:1.2.3").unwrap();
        let read = |path: &str| serde_json::from_str::<Value>(&fs::read_to_string(to.join(path)).unwrap()).unwrap();
        let docker = read("manifest.json");
        assert_eq!(
            docker,
            json!([{ "Config": "blobs/sha256/c", "RepoTags": ["wukongim:1.2.3"], "Layers": ["blobs/sha256/l"] }])
        );
        let index = read("index.json");
        let digest =
            index.pointer("/manifests/0/digest").and_then(Value::as_str).unwrap().replace("sha256:", "blobs/sha256/");
        assert_eq!(sha256(&to.join(&digest)).unwrap(), digest.replace("blobs/sha256/", ""));
        let layer = read(&digest).pointer("/layers/0").cloned().unwrap();
        assert_eq!(
            layer,
            json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "size": 1, "digest": "sha256:l" })
        );
        assert_eq!(fs::read(to.join("blobs/sha256/l")).unwrap(), b"l");
    }
}
