//! Types of single values: parsing, formatting and ranges.

use std::any::Any;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

mod cluster_tokens;
mod keep_zero;
mod log_level;
mod network;
mod node_id;
mod pool_size;
mod secret;
mod secret_url;

pub use cluster_tokens::ClusterTokens;
pub use keep_zero::KeepZero;
pub use log_level::LogLevel;
pub use network::{Network, ParseNetworkError};
pub use node_id::NodeIdSetting;
pub use pool_size::PoolSize;
pub(crate) use pool_size::core_count;
pub use secret::Secret;
pub use secret_url::SecretUrl;

/// Shown instead of a secret.
pub(crate) const HIDDEN: &str = "***";

/// Text of a key: one scalar or a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RawValue {
    /// One scalar.
    Text(String),
    /// A YAML list of scalars.
    List(Vec<String>),
}

impl RawValue {
    /// Returns the text as the user wrote it.
    pub(crate) fn to_text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::List(items) => items.join(" "),
        }
    }

    /// True for a 0 without a unit.
    pub(crate) fn is_bare_zero(&self) -> bool {
        self.text().is_ok_and(|text| !text.is_empty() && text.bytes().all(|byte| byte == b'0'))
    }

    fn text(&self) -> Result<&str, String> {
        match self {
            Self::Text(text) => Ok(text.trim()),
            Self::List(_) => Err("one value, not a list".into()),
        }
    }
}

/// Number of entries of a key that is a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecretKind {
    Single,
    List,
}

/// Value of a key. Where the original treats an empty text or 0 as "not set", `set` returns `Ok(false)`.
pub(crate) trait Value: fmt::Debug + Any {
    /// Parses the value from text. `Ok(false)`: not set, so the default stays. `Err`: the allowed values.
    fn set(&mut self, raw: &RawValue) -> Result<bool, String>;
    /// Formats the value so that `set` can parse it.
    fn show(&self) -> String;
    /// Returns the text that operators see instead of the value. `None`: they see the value itself.
    fn redacted(&self) -> Option<String> {
        self.secret_kind().map(|_| if self.show().is_empty() { String::new() } else { HIDDEN.to_owned() })
    }
    /// Set for a type that holds secrets, even while it is empty. Such a key can be read from a file of its own.
    fn secret_kind(&self) -> Option<SecretKind> {
        None
    }
    /// Returns an empty value of the same type, to test a text.
    fn blank(&self) -> Box<dyn Value>;
    /// Used by range checks.
    fn as_any(&self) -> &dyn Any;
}

macro_rules! impl_value {
    ($($ty:ty: $allowed:literal, $parse:expr, $show:expr;)*) => {$(
        impl Value for $ty {
            fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
                let text = raw.text()?;
                if text.is_empty() {
                    return Ok(false);
                }
                let parse: fn(&str) -> Option<$ty> = $parse;
                let value = parse(text).ok_or_else(|| String::from($allowed))?;
                // COMPAT: the original treats a number or duration of 0 as "not set". This does not apply to a flag.
                if raw.is_bare_zero() && (&value as &dyn Any).downcast_ref::<bool>().is_none() {
                    return Ok(false);
                }
                *self = value;
                Ok(true)
            }
            fn show(&self) -> String {
                let show: fn(&$ty) -> String = $show;
                show(self)
            }
            fn blank(&self) -> Box<dyn Value> {
                Box::<$ty>::default()
            }
            fn as_any(&self) -> &dyn Any {
                self
            }
        }
    )*};
}

impl_value! {
    bool: "true or false", parse_bool, ToString::to_string;
    u16: "a whole number from 0 to 65535", |t| t.parse().ok(), ToString::to_string;
    u32: "a whole number", |t| t.parse().ok(), ToString::to_string;
    u64: "a whole number", |t| t.parse().ok(), ToString::to_string;
    f64: "a number such as 2 or 0.2", |t| t.parse().ok().filter(|n: &f64| n.is_finite()), ToString::to_string;
    String: "text", |t| Some(t.to_owned()), Clone::clone;
    Duration: "a duration such as 500ms, 5s, 3m, 2h or 7d", parse_duration, format_duration;
    ByteSize: "a size such as 512KB, 256MB or 1GB", ByteSize::parse, |b| b.0.to_string();
    ListenAddr: "an address to listen on, such as 0.0.0.0:5100", ListenAddr::parse, ToString::to_string;
    Restart: "always, on-failure or never", Restart::parse, |r| r.name().into();
    Orphans: "adopt or kill", Orphans::parse, |o| o.name().into();
    crate::JsonRpcDialect: "v2 or v3", crate::JsonRpcDialect::parse, |dialect| dialect.name().into();
    crate::Reactor: "auto, io_uring or epoll", |t| crate::Reactor::parse(&t.replace('-', "_")), |r| r.name().into();
    crate::PluginOrder: "desc or legacy", crate::PluginOrder::parse, |o| o.name().into();
    crate::Language: "en or zh", |t| crate::Language::parse(t.get(..2).unwrap_or(t)), |l| l.name().into();
    crate::AlertKind: "webhook, slack (Mattermost takes it too), feishu, dingtalk, wecom or mail",
        crate::AlertKind::parse, |k| k.name().into();
    crate::OnTimeout: "allow or refuse", crate::OnTimeout::parse, |o| o.name().into();
    crate::ProxyMode: "auto, off or required", crate::ProxyMode::parse, |m| m.name().into();
    crate::Mode: "debug, release, bench or test", crate::Mode::parse, |m| m.name().into();
}

impl<T: Value + Default + Clone> Value for Option<T> {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        let mut value = T::default();
        let set = value.set(raw)?;
        if set {
            *self = Some(value);
        }
        Ok(set)
    }
    fn show(&self) -> String {
        self.as_ref().map(Value::show).unwrap_or_default()
    }
    fn secret_kind(&self) -> Option<SecretKind> {
        T::default().secret_kind()
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::new(None::<T>)
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

/// Terminates each list item when the configuration is passed to another process. It is only used if an item contains a
/// space.
pub(crate) const ITEM_TERMINATOR: char = '\u{1f}';

/// Item of a list value.
pub(crate) trait ListItem: fmt::Debug + Clone + 'static {
    const ALLOWED: &'static str;
    const SECRET: bool = false;
    fn parse(text: &str) -> Option<Self>;
    fn show(&self) -> String;
    /// Returns the text that operators see instead of a list of secrets.
    fn redacted(items: &[Self]) -> String {
        if items.is_empty() { String::new() } else { HIDDEN.to_owned() }
    }
}

impl<T: ListItem> Value for Vec<T> {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        let words: Vec<&str> = match raw {
            RawValue::Text(text) if text.contains(ITEM_TERMINATOR) => {
                text.split(ITEM_TERMINATOR).filter(|item| !item.is_empty()).collect()
            }
            RawValue::Text(text) => text.split_whitespace().collect(),
            RawValue::List(items) => items.iter().map(|i| i.trim()).filter(|i| !i.is_empty()).collect(),
        };
        if words.is_empty() {
            return Ok(false);
        }
        *self =
            words.into_iter().map(|w| T::parse(w).ok_or_else(|| T::ALLOWED.to_owned())).collect::<Result<_, _>>()?;
        Ok(true)
    }
    fn show(&self) -> String {
        let items: Vec<String> = self.iter().map(ListItem::show).collect();
        let has_space = items.iter().any(|item| item.contains(char::is_whitespace));
        if has_space { items.iter().map(|item| format!("{item}{ITEM_TERMINATOR}")).collect() } else { items.join(" ") }
    }
    fn redacted(&self) -> Option<String> {
        T::SECRET.then(|| T::redacted(self))
    }
    fn secret_kind(&self) -> Option<SecretKind> {
        T::SECRET.then_some(SecretKind::List)
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::new(Self::new())
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

impl ListItem for String {
    const ALLOWED: &'static str = "a list of words";
    fn parse(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }
    fn show(&self) -> String {
        self.clone()
    }
}

impl ListItem for u8 {
    const ALLOWED: &'static str = "a list of whole numbers from 0 to 255";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" | "t" | "yes" | "on" => Some(true),
        "false" | "0" | "f" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Parses the syntax of Go (`1h30m`, `1.5s`, `500ms`), and `Nd` for days. A whole number without a unit is in
/// nanoseconds, as in the original.
fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 8] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("µs", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
        ("d", 86400.0),
    ];
    if let Ok(nanos) = text.parse::<u64>() {
        return Some(Duration::from_nanos(nanos));
    }
    let mut rest = text;
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, tail) = tail.split_at(tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len()));
        let (_, seconds) = UNITS.into_iter().find(|(name, _)| *name == unit.trim())?;
        total = total.checked_add(Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?)?;
        rest = tail;
    }
    if text.is_empty() { None } else { Some(total) }
}

fn format_duration(d: &Duration) -> String {
    let nanos = d.as_nanos();
    for (unit, size) in
        [("h", 3_600_000_000_000), ("m", 60_000_000_000), ("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1_000)]
    {
        if nanos != 0 && nanos.is_multiple_of(size) {
            return format!("{}{unit}", nanos / size);
        }
    }
    format!("{nanos}ns")
}

/// Formats a value as people write it: `512KB`, `100d`.
pub(crate) fn format_human(value: &dyn Value) -> String {
    let text = value.show();
    let any = value.as_any();
    if let Some(size) =
        any.downcast_ref::<ByteSize>().or_else(|| any.downcast_ref::<KeepZero<ByteSize>>().map(|exact| &exact.0))
    {
        let unit = [("TB", 40), ("GB", 30), ("MB", 20), ("KB", 10)]
            .into_iter()
            .find(|(_, shift)| size.0 != 0 && size.0.is_multiple_of(1 << shift));
        return unit.map_or(text, |(name, shift)| format!("{}{name}", size.0 >> shift));
    }
    let hours = text.strip_suffix('h').and_then(|hours| hours.parse::<u64>().ok());
    match hours {
        Some(hours) if hours > 168 && hours.is_multiple_of(24) => format!("{}d", hours / 24),
        _ => text,
    }
}

/// Size in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// KB = 1024 bytes, as in the defaults of the original.
    pub const fn kib(n: u64) -> Self {
        Self(n << 10)
    }
    /// MB = 1024 KB.
    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }
    /// GB = 1024 MB.
    pub const fn gib(n: u64) -> Self {
        Self(n << 30)
    }
    /// Returns the size as `usize`, limited to its maximum.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }

    /// Parses a size such as 512KB, 256MB or 1GB. Without a unit it is in bytes.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let (number, unit) = text.split_at(digits);
        let shift = match unit.trim().to_ascii_uppercase().as_str() {
            "" | "B" => 0,
            "K" | "KB" | "KIB" => 10,
            "M" | "MB" | "MIB" => 20,
            "G" | "GB" | "GIB" => 30,
            "T" | "TB" | "TIB" => 40,
            _ => return None,
        };
        number.parse::<u64>().ok()?.checked_mul(1 << shift).map(Self)
    }
}

/// Address of a listener. Text: `[scheme://]host:port`. The host is an IP address, `localhost` or empty (all
/// addresses).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListenAddr(pub SocketAddr);

impl Default for ListenAddr {
    fn default() -> Self {
        Self(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0))
    }
}

impl ListenAddr {
    /// Listens on all IPv4 addresses of the machine.
    pub const fn any(port: u16) -> Self {
        Self(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port))
    }
    /// Listens only on this machine.
    pub const fn local(port: u16) -> Self {
        Self(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))
    }
    /// Returns the address to connect to: the listener's own address, or `machine_ip` if it listens on all addresses.
    pub fn connect_ip(self, machine_ip: IpAddr) -> IpAddr {
        match self.0.ip() {
            ip if !ip.is_unspecified() => ip,
            IpAddr::V4(_) if machine_ip.is_ipv6() => Ipv4Addr::LOCALHOST.into(),
            _ => machine_ip,
        }
    }
    /// Port.
    pub fn port(self) -> u16 {
        self.0.port()
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.split_once("://").map_or(text, |(_, rest)| rest).trim_end_matches('/');
        let (host, port) = text.rsplit_once(':')?;
        let port = port.parse().ok()?;
        let ip = match host {
            "" => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.trim_start_matches('[').trim_end_matches(']').parse().ok()?,
        };
        Some(Self(SocketAddr::new(ip, port)))
    }
}

impl fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Address of another machine: host name or IP address, and port. Text: `[scheme://]host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostPort {
    /// Host name or IP address.
    pub host: String,
    /// Port, never 0.
    pub port: u16,
}

impl HostPort {
    /// Parses the address of a node, whose port may be left out. A plain number is an id, not an address.
    pub fn parse_cluster_addr(text: &str) -> Option<Self> {
        let addr = Self::parse(text).or_else(|| Self::parse(&format!("{text}:{CLUSTER_PORT_DEFAULT}")))?;
        let is_number = addr.host.parse::<u32>().is_ok();
        if is_number { None } else { Some(addr) }
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.split_once("://").map_or(text, |(_, rest)| rest);
        let (host, port) = text.rsplit_once(':')?;
        let port: u16 = port.parse().ok()?;
        let is_host_char = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
        if port == 0 || host.is_empty() || !host.chars().all(is_host_char) {
            return None;
        }
        Some(Self { host: host.to_owned(), port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl_value! { HostPort: "a reachable address such as 10.0.0.1:11110", HostPort::parse, ToString::to_string; }

/// Another member of the cluster. Text: `[id@]host:port`. Without a port, the default port of the cluster is used.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerNode {
    /// Node id, 1..=1023. 0: the entry has none.
    pub id: u16,
    /// Cluster address.
    pub addr: HostPort,
}

/// Default port of `cluster.addr` in the original.
pub(crate) const CLUSTER_PORT_DEFAULT: u16 = 11110;

impl ListItem for PeerNode {
    const ALLOWED: &'static str = "nodes as host:port or id@host:port, id from 1 to 1023";
    fn parse(text: &str) -> Option<Self> {
        let (id, addr) = match text.split_once('@') {
            Some((id, addr)) => (id.parse().ok().filter(|id| (1..=1023).contains(id))?, addr),
            None => (0, text),
        };
        Some(Self { id, addr: HostPort::parse_cluster_addr(addr)? })
    }
    fn show(&self) -> String {
        if self.id == 0 { self.addr.to_string() } else { format!("{}@{}", self.id, self.addr) }
    }
}

macro_rules! named_enum {
    ($(#[$meta:meta])* $ty:ident { $( $(#[$vmeta:meta])* $variant:ident = $text:literal ),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub enum $ty { $( $(#[$vmeta])* $variant ),* }
        impl $ty {
            /// Returns the name in the configuration file.
            pub fn name(self) -> &'static str {
                match self { $( Self::$variant => $text ),* }
            }
            pub(crate) fn parse(text: &str) -> Option<Self> {
                match text.to_ascii_lowercase().as_str() { $( $text => Some(Self::$variant), )* _ => None }
            }
        }
    };
}
pub(crate) use named_enum;

named_enum! {
    /// Condition for restarting a daemon that has ended.
    Restart {
        /// After every unexpected end.
        #[default]
        Always = "always",
        /// After an end with an error.
        OnFailure = "on-failure",
        /// Never.
        Never = "never",
    }
}

named_enum! {
    /// Handling of a daemon when its supervisor dies.
    Orphans {
        /// The daemon continues, and the next supervisor takes it over.
        #[default]
        Adopt = "adopt",
        /// The kernel sends SIGTERM to the daemon. The next supervisor waits for its end and starts a new one.
        Kill = "kill",
    }
}

#[cfg(test)]
mod tests;
