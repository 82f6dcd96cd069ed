//! Keys for which 0 has a meaning. They are found in the schema and in the shipped file, so new keys are tested too.

use super::*;

/// Collects the keys whose range includes 0, or which keep a 0 without having a range.
#[derive(Default)]
struct ZeroKeys {
    prefix: Vec<String>,
    keys: Vec<String>,
}

impl KeyVisitor for ZeroKeys {
    fn field(&mut self, key: &'static str, _: Reload, target: &mut dyn Value, range: Option<&dyn Constraint>) {
        let mut value = target.blank();
        let keeps_zero = value.set(&RawValue::Text("0".into())) == Ok(true) && value.secret_kind().is_none();
        if is_zero(&value.show()) && range.map_or(keeps_zero, |range| range.violation(&*value).is_none()) {
            let is_list = value.set(&RawValue::List(Vec::new())).is_ok();
            self.keys.extend((!is_list).then(|| join_key(&self.prefix, key)));
        }
    }
    fn enter(&mut self, section: &str) {
        self.prefix.push(section.to_owned());
    }
    fn leave(&mut self) {
        self.prefix.pop();
    }
    fn list_len(&mut self, _len: usize) -> usize {
        1
    }
}

fn is_zero(text: &str) -> bool {
    matches!(text, "0" | "0ns")
}

fn zero_keys() -> Vec<String> {
    let mut visitor = ZeroKeys::default();
    Config::default().walk(&mut visitor);
    visitor.keys
}

fn yaml(key: &str, value: &str) -> String {
    key.rsplit('.').fold(value.to_owned(), |inner, name| format!("{{{name}: {inner}}}"))
}

#[test]
fn zero_replaces_the_default_and_the_file_and_reaches_the_daemons() {
    for key in zero_keys() {
        let is_valid = |text: &String| load_yaml(text).is_ok();
        let not_zero =
            ["2h", "2ms", "2s", "2MB", "1"].iter().map(|value| yaml(&key, value)).find(is_valid).expect(&key);
        for loaded in [load_yaml(&yaml(&key, "0")), load_with_env(&not_zero, &[(&env_var_name(&key), "0")])] {
            let value = &Config::from_json(&loaded.unwrap().config.to_json()).unwrap().to_map()[&key];
            assert!(is_zero(value), "{key} is {value:?}");
        }
    }
}

#[test]
fn schema_allows_every_zero_that_the_shipped_file_explains() {
    let lines = include_str!("../../../wukongim.yaml").lines().filter(|line| line.contains(" 0: "));
    let names = lines.filter_map(|line| line.trim_start_matches([' ', '#']).split(':').next());
    let names: Vec<&str> = names.filter(|name| !name.contains(' ')).collect();
    let keys = zero_keys();
    assert!(names.contains(&"streamTimeout"), "{names:?}");
    assert!(names.contains(&"warmup"), "{names:?}");
    for name in names {
        assert!(keys.iter().any(|key| key.split('.').any(|part| part == name)), "give {name} a range from 0");
    }
}

#[test]
fn zero_outside_the_range_keeps_the_default() {
    let loaded = load_yaml("connIdleTime: 0\nmessageRetry: {maxCount: 0}").unwrap();
    assert_eq!(loaded.config, load_yaml("").unwrap().config);
}
