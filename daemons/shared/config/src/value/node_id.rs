//! Value of `cluster.nodeId`: a number, or `auto`.

use std::any::Any;
use std::fmt;

use super::{RawValue, Value};

const AUTO: &str = "auto";

/// Id of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeIdSetting {
    /// 1..=1023. With `auto` it is the default until [`crate::Config::resolve_node_id`] has found the assigned one.
    pub id: u16,
    /// The cluster assigns the id, and the data folder keeps it.
    pub is_auto: bool,
}

impl NodeIdSetting {
    /// Default id. With `auto`, the node that creates the cluster gets it.
    pub const DEFAULT_ID: u16 = 1001;

    /// An id that the operator has chosen.
    pub const fn fixed(id: u16) -> Self {
        Self { id, is_auto: false }
    }

    /// The id, if the operator has chosen it.
    pub fn configured(self) -> Option<u16> {
        if self.is_auto { None } else { Some(self.id) }
    }
}

impl Default for NodeIdSetting {
    fn default() -> Self {
        Self::fixed(Self::DEFAULT_ID)
    }
}

/// Shows the value as it is configured, so that the hash of the configuration and the name of the runtime folder do not
/// depend on an assigned id.
impl fmt::Display for NodeIdSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_auto { f.write_str(AUTO) } else { self.id.fmt(f) }
    }
}

impl Value for NodeIdSetting {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        if raw.text()?.eq_ignore_ascii_case(AUTO) {
            *self = Self { is_auto: true, ..Self::default() };
            return Ok(true);
        }
        let mut id = 0_u16;
        match id.set(raw) {
            Ok(false) => Ok(false),
            Ok(true) if (1..=1023).contains(&id) => {
                *self = Self::fixed(id);
                Ok(true)
            }
            _ => Err("1 to 1023, or auto".to_owned()),
        }
    }
    fn show(&self) -> String {
        self.to_string()
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::<Self>::default()
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}
