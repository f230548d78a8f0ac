//! The paths of the files that a configuration names.

use std::path::{Path, PathBuf};

use skein_proto::ids::NodeId;
use toml::Spanned;

use super::values::{Contradiction, NODE_ID, refuse};

/// Turns the paths that a configuration names into those that the node opens. The files need not exist yet.
pub(super) struct Paths<'a> {
    /// The directory of the configuration.
    pub(super) dir: &'a Path,
    /// The id that the node was started with, or that its file has.
    pub(super) node: Option<NodeId>,
}

impl Paths<'_> {
    pub(super) fn resolve(&self, field: &str, written: &Spanned<String>) -> Result<PathBuf, Contradiction> {
        let text = written.get_ref();
        if text.is_empty() {
            return refuse(written, format!("{field} is empty; write the path of a file"));
        }
        // The text is not repeated: it may be a key.
        if text.contains("-----BEGIN") {
            return refuse(
                written,
                format!("{field} holds PEM; put that into a file, and write its path here"),
            );
        }
        match self.node {
            Some(node) => Ok(self.dir.join(text.replace(NODE_ID, &node.to_string()))),
            None if text.contains(NODE_ID) => refuse(
                written,
                format!("{field} has {NODE_ID} in {text:?}; start the node with --node-id or SKEIN_NODE_ID"),
            ),
            None => Ok(self.dir.join(text)),
        }
    }

    pub(super) fn resolve_optional(
        &self,
        field: &str,
        written: Option<&Spanned<String>>,
    ) -> Result<Option<PathBuf>, Contradiction> {
        written.map(|written| self.resolve(field, written)).transpose()
    }
}
