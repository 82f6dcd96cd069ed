//! A *record* has the stored data of a plugin, including its configuration. It is kept even while the plugin is not
//! running, as a JSON file in the data folder. Each node has its own records.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use wk_protected_files::Lock;
use wk_proto::wkplugin as plugin_pb;

use crate::limits::PLUGIN_NO_BYTES_MAX;

/// Configuration of a plugin, as a JSON object.
pub(crate) type Settings = Map<String, Value>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PluginRecord {
    /// Id of the plugin (`plugin_no`), which its author has chosen, such as `wk.plugin.search`.
    pub(crate) no: String,
    /// Name of the program file. Empty if the plugin has reported an invalid name.
    pub(crate) name: String,
    pub(crate) version: String,
    /// Plugins with a higher priority are called first.
    pub(crate) priority: i32,
    /// Names of the implemented methods.
    pub(crate) methods: Vec<String>,
    pub(crate) reply_sync: bool,
    pub(crate) template: Vec<TemplateField>,
    /// `None`: the plugin keeps its own defaults.
    pub(crate) config: Option<Settings>,
    pub(crate) enabled: bool,
    /// Unit: ms since 1970.
    pub(crate) created_at_ms: i64,
    /// Unit: ms since 1970.
    pub(crate) updated_at_ms: i64,
}

/// One field in the configuration template of a plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TemplateField {
    /// Key of the value in the configuration.
    pub(crate) name: String,
    /// Type: `string`, `number`, `bool`, `secret`.
    #[serde(rename = "type")]
    pub(crate) kind: String,
    /// Label for operators.
    pub(crate) label: String,
    /// The value decides which texts of users leave the node, or who gets them.
    #[serde(default, rename = "exposesTexts")]
    pub(crate) exposes_texts: bool,
}

impl Default for PluginRecord {
    fn default() -> Self {
        Self {
            no: String::new(),
            name: String::new(),
            version: String::new(),
            priority: 0,
            methods: Vec::new(),
            reply_sync: false,
            template: Vec::new(),
            config: None,
            enabled: true,
            created_at_ms: 0,
            updated_at_ms: 0,
        }
    }
}

impl PluginRecord {
    /// Updates the record from the registration of a plugin. Returns whether it has changed.
    pub(crate) fn update_from(&mut self, info: plugin_pb::PluginInfo, now_ms: i64) -> bool {
        let fields = info.config_template.unwrap_or_default().fields;
        let previous = self.clone();
        self.name = if is_file_name(&info.name) { info.name } else { String::new() };
        self.version = info.version;
        self.priority = info.priority;
        self.methods = info.methods;
        self.reply_sync = info.reply_sync;
        self.template = fields
            .into_iter()
            .map(|field| TemplateField {
                name: field.name,
                kind: field.r#type,
                label: field.label,
                exposes_texts: field.exposes_texts,
            })
            .collect();
        let changed = *self != previous;
        if changed {
            self.updated_at_ms = now_ms;
        }
        changed
    }
}

/// Returns the reason why a text is not a valid `plugin_no`. `None`: it is valid.
pub(crate) fn plugin_no_error(plugin_no: &str) -> Option<&'static str> {
    if plugin_no.is_empty() {
        Some("plugin no is empty")
    } else if plugin_no.len() > PLUGIN_NO_BYTES_MAX
        || plugin_no.starts_with('.')
        || plugin_no.contains(is_forbidden_in_plugin_no)
    {
        Some("a plugin id must have at most 57 bytes, no slash, no control character and no leading dot")
    } else {
        None
    }
}

fn read_record(path: &std::path::Path) -> io::Result<PluginRecord> {
    let text = wk_protected_files::read(path)?.unwrap_or_default();
    Ok(serde_json::from_slice(&text)?)
}

fn is_forbidden_in_plugin_no(c: char) -> bool {
    matches!(c, '/' | '\\') || c.is_control()
}

fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

/// File extension for the records of removed plugins.
const REMOVED_SUFFIX: &str = ".leaving";

/// Folder with all records.
#[derive(Debug)]
pub(crate) struct RecordStore {
    dir: PathBuf,
}

impl RecordStore {
    /// Opens the folder. Creates it if needed.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Reads all records. An invalid record is logged and ignored, but its file stays until the plugin registers again.
    pub(crate) fn load(&self) -> io::Result<Vec<PluginRecord>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            match read_record(&path) {
                Ok(record) if plugin_no_error(&record.no).is_none() => records.push(record),
                Ok(_) => tracing::warn!(file = %path.display(), "record of a plugin has no valid plugin_no"),
                Err(err) => tracing::warn!(file = %path.display(), %err, "record of a plugin cannot be read"),
            }
        }
        Ok(records)
    }

    /// Replaces a record atomically, and syncs it to disk.
    pub(crate) fn save(&self, record: &PluginRecord) -> io::Result<()> {
        wk_protected_files::replace(&self.path(&record.no), serde_json::to_vec_pretty(record)?)
    }

    /// Removes a plugin's record, but leaves a marker file until [`Self::finish_removal`] is called. So the plugin's
    /// data in the cluster is removed even if the host crashes first.
    pub(crate) fn remove(&self, plugin_no: &str) -> io::Result<()> {
        Lock::acquire(&self.path(plugin_no))?.rename(&self.removed_marker_path(plugin_no))
    }

    /// Returns the removed plugins (`plugin_no`) that may still have data in the cluster.
    pub(crate) fn pending_removals(&self) -> io::Result<Vec<String>> {
        let mut plugin_nos = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            plugin_nos.extend(name.to_str().and_then(|name| name.strip_suffix(REMOVED_SUFFIX)).map(str::to_owned));
        }
        Ok(plugin_nos)
    }

    /// Records that the cluster no longer has data of a removed plugin.
    pub(crate) fn finish_removal(&self, plugin_no: &str) -> io::Result<()> {
        Lock::acquire(&self.removed_marker_path(plugin_no))?.remove()
    }

    fn removed_marker_path(&self, plugin_no: &str) -> PathBuf {
        self.dir.join(format!("{plugin_no}{REMOVED_SUFFIX}"))
    }

    fn path(&self, plugin_no: &str) -> PathBuf {
        self.dir.join(format!("{plugin_no}.json"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_damaged_file_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let record_store = RecordStore::open(&dir.path().join("plugins")).unwrap();
        let mut record = PluginRecord { no: "wk.plugin.a".into(), priority: -3, ..PluginRecord::default() };
        let config = serde_json::json!({"key": "über", "n": 1.5});
        record.config = config.as_object().cloned();
        record_store.save(&record).unwrap();
        fs::write(dir.path().join("plugins/b.json"), "{").unwrap();
        assert_eq!(record_store.load().unwrap(), [record]);
        record_store.remove("wk.plugin.a").unwrap();
        record_store.remove("wk.plugin.a").unwrap();
        assert!(record_store.load().unwrap().is_empty());
        assert_eq!(record_store.pending_removals().unwrap(), ["wk.plugin.a"]);
        record_store.finish_removal("wk.plugin.a").unwrap();
        record_store.finish_removal("wk.plugin.a").unwrap();
        assert!(record_store.pending_removals().unwrap().is_empty());
    }

    /// Records of an earlier release lack some fields, and those of a later release have more.
    #[test]
    fn tolerates_missing_and_unknown_fields() {
        let record: PluginRecord = serde_json::from_str(r#"{"no": "a", "colour": "red"}"#).unwrap();
        assert!(record.enabled);
        assert_eq!(record.no, "a");
    }

    #[test]
    fn plugin_no_must_be_a_valid_folder_name() {
        assert!(["wk.plugin.search", "机器人", "a b"].iter().all(|plugin_no| plugin_no_error(plugin_no).is_none()));
        let long = "x".repeat(58);
        assert!(
            ["", "..", ".a", "a/b", "a\\b", "a\0", long.as_str()]
                .iter()
                .all(|plugin_no| plugin_no_error(plugin_no).is_some())
        );
    }
}
