//! The two languages of the pages, and the macro that defines each text in both. Also formats numbers, sizes and times.

use wk_proto::{Reason, reasons};

/// Language of a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lang {
    English,
    Chinese,
}

/// Defines texts in both languages, as methods of [`Lang`]. Placeholders are written in braces, as in `format!`. A
/// missing translation does not compile.
///
/// A page with many texts can define them on its own type: `texts! { struct ChannelTexts; … }`. That type dereferences
/// to [`Lang`].
#[macro_export]
macro_rules! texts {
    (struct $wrapper:ident; $($name:ident $(($($arg:ident),+))? = $en:literal, $zh:literal;)+) => {
        /// Texts of this page, and those of all pages.
        #[derive(Debug, Clone, Copy)]
        pub(super) struct $wrapper(pub(super) $crate::lang::Lang);

        impl std::ops::Deref for $wrapper {
            type Target = $crate::lang::Lang;

            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }

        impl $wrapper {
            $($crate::lang::texts!(@wrapper_method $name ($($($arg),+)?) $en $zh);)+
        }
    };
    (@wrapper_method $name:ident () $en:literal $zh:literal) => {
        pub(super) fn $name(self) -> &'static str {
            match self.0 {
                $crate::lang::Lang::English => $en,
                $crate::lang::Lang::Chinese => $zh,
            }
        }
    };
    (@wrapper_method $name:ident ($($arg:ident),+) $en:literal $zh:literal) => {
        pub(super) fn $name(self, $($arg: impl std::fmt::Display),+) -> String {
            match self.0 {
                $crate::lang::Lang::English => format!($en),
                $crate::lang::Lang::Chinese => format!($zh),
            }
        }
    };
    ($($name:ident $(($($arg:ident),+))? = $en:literal, $zh:literal;)+) => {
        impl $crate::lang::Lang {
            $($crate::lang::texts!(@lang_method $name ($($($arg),+)?) $en $zh);)+
        }
    };
    (@lang_method $name:ident () $en:literal $zh:literal) => {
        pub fn $name(self) -> &'static str {
            match self {
                Self::English => $en,
                Self::Chinese => $zh,
            }
        }
    };
    (@lang_method $name:ident ($($arg:ident),+) $en:literal $zh:literal) => {
        pub fn $name(self, $($arg: impl std::fmt::Display),+) -> String {
            match self {
                Self::English => format!($en),
                Self::Chinese => format!($zh),
            }
        }
    };
}
pub use texts;

texts! {
    other_language_name = "中文", "English";
    language_code = "en", "zh-CN";
    other_language_code = "zh-CN", "en";
    overview = "Overview", "总览";
    processes = "Processes", "进程";
    users = "Users", "用户";
    channels = "Channels", "频道";
    cluster = "Cluster", "集群";
    extensions = "Extensions", "扩展";
    settings = "Settings", "设置";
    more = "More", "更多";
    pages = "Pages", "页面";
    skip_to_content = "Skip to content", "跳到正文";
    search_everything = "Find a user, channel, message or process", "查找用户、频道、消息或进程";
    toggle_theme = "Light or dark", "浅色或深色";
    node(id) = "Node {id}", "节点 {id}";
    entry_and_serving_node(entry, serving) = "Connected to node {entry}, served by {serving}",
        "您在节点 {entry}，由 {serving} 提供服务";
    signed_in_as(name) = "signed in as {name}", "已登录 {name}";
    sign_out = "Sign out", "退出";
    sign_in = "Sign in", "登录";
    cancel = "Cancel", "取消";
    connection_lost = "Connection to the server lost. This page is out of date and will reconnect automatically.",
        "页面与服务器失去连接。所见内容已过时，恢复后会自动继续。";
    signed_out = "You are signed out. Your input is still here: sign in again in another tab, then continue.",
        "您已退出登录。已填写的内容仍在此处：请在另一个标签页中重新登录，然后继续。";
    not_allowed(resource) = "Permission denied: your account may not change {resource}.",
        "没有权限：您的账号不能更改 {resource}。";
    form_expired = "Nothing was changed: this form has expired. Try again.", "未做任何更改：表单已过期，请重试。";
    no_such_page = "Page not found", "没有这个页面";
    to_the_overview = "Back to the overview", "回到总览";
}

impl Lang {
    /// Reads the language from a cookie or the header `Accept-Language`.
    pub fn parse(text: &str) -> Option<Self> {
        text.split(',').find_map(|tag| match tag.trim().get(..2)?.to_ascii_lowercase().as_str() {
            "zh" => Some(Self::Chinese),
            "en" => Some(Self::English),
            _ => None,
        })
    }

    /// Returns the text of a reason.
    pub(crate) fn reason(self, reason: &Reason) -> String {
        match self {
            Self::English => reason.to_string(),
            Self::Chinese => reasons::in_chinese(reason),
        }
    }

    /// Returns the text of the reason that accompanies `english` in a message, or `english` if there is none.
    pub(crate) fn reason_or(self, reason: &Option<Reason>, english: &str) -> String {
        self.reason(&Reason::or_text(reason.as_ref(), english))
    }

    /// Formats a number: `12,480`.
    pub fn count(self, number: u64) -> String {
        let digits = number.to_string();
        let mut out = String::new();
        for (i, digit) in digits.chars().enumerate() {
            if i > 0 && (digits.len() - i).is_multiple_of(3) {
                out.push(',');
            }
            out.push(digit);
        }
        out
    }

    /// Formats a size: `340 B`, `4.2 MB`. The units are powers of 1,024, and sizes from 1 KB have at least two digits.
    pub fn bytes(self, bytes: u64) -> String {
        let units = [(1_u64 << 40, "TB"), (1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "KB")];
        let Some((size, unit)) = units.into_iter().find(|(size, _)| bytes >= *size) else {
            return format!("{bytes} B");
        };
        let tenths = bytes / size * 10 + (bytes % size * 10 + size / 2) / size;
        if tenths < 100 {
            format!("{}.{} {unit}", tenths / 10, tenths % 10)
        } else {
            format!("{} {unit}", (tenths + 5) / 10)
        }
    }

    /// Formats a time: `0.34 s`, `12 s`, `22 min`, `5 h`, `12 d`.
    pub fn duration(self, ms: u64) -> String {
        let is_chinese = self == Self::Chinese;
        let (number, unit) = match ms {
            0..10_000 => return format!("{}.{:02} {}", ms / 1000, ms % 1000 / 10, if is_chinese { "秒" } else { "s" }),
            10_000..120_000 => (ms / 1000, if is_chinese { "秒" } else { "s" }),
            120_000..7_200_000 => (ms / 60_000, if is_chinese { "分钟" } else { "min" }),
            7_200_000..172_800_000 => (ms / 3_600_000, if is_chinese { "小时" } else { "h" }),
            _ => (ms / 86_400_000, if is_chinese { "天" } else { "d" }),
        };
        format!("{number} {unit}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_counts_sizes_and_durations() {
        let t = Lang::English;
        assert_eq!([0, 999, 1000, 12_480, 1_234_567].map(|n| t.count(n)), ["0", "999", "1,000", "12,480", "1,234,567"]);
        assert_eq!(
            [340, 4 << 20, 4_404_019, 212 << 20, 3 << 40].map(|n| t.bytes(n)),
            ["340 B", "4.0 MB", "4.2 MB", "212 MB", "3.0 TB"]
        );
        assert_eq!(
            [340, 12_000, 1_320_000, 20_000_000, 1_040_000_000].map(|n| t.duration(n)),
            ["0.34 s", "12 s", "22 min", "5 h", "12 d"]
        );
        assert_eq!(Lang::Chinese.duration(1_320_000), "22 分钟");
    }

    #[test]
    fn parses_accept_language() {
        for (text, lang) in [
            ("zh-CN,zh;q=0.9,en;q=0.8", Some(Lang::Chinese)),
            ("de-DE, en;q=0.7", Some(Lang::English)),
            ("fr", None),
            ("", None),
            ("中", None),
        ] {
            assert_eq!(Lang::parse(text), lang, "{text}");
        }
    }
}
