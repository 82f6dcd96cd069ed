//! English hints for the error texts of the original, most of which are Chinese. They say what is wrong, with the name
//! of the field.

use std::borrow::Cow;

/// Error texts (or their prefixes), each with its hint.
const HINTS: [(&str, &str); 32] = [
    ("EOF", "the body is empty: send JSON"),
    ("数据格式有误！: EOF", "the body is empty: send JSON"),
    ("频道ID不能为空", "channel_id is missing"),
    ("频道ID不能包含特殊字符", "channel_id may not have @, # or &"),
    ("频道ID不合法", "channel_id is too long, or has @, # or &"),
    ("频道ID过长", "channel_id is too long"),
    ("频道类型不能为0", "channel_type is missing"),
    ("频道类型错误", "channel_type is missing"),
    ("channel_type不能为0", "channel_type is missing"),
    ("订阅者不能为空", "subscribers is missing"),
    ("不支持个人频道添加订阅者", "channel_type 1 is a chat of two people: it has no members"),
    ("个人频道不支持添加订阅者", "channel_type 1 is a chat of two people: it has no members"),
    ("个人频道不支持此操作", "channel_type 1 is a chat of two people: it does not support this operation"),
    ("新版本临时订阅者已不支持", "temp_subscriber is no longer supported: leave it out"),
    ("无法处理发送消息请求", "channel_id is missing; or give subscribers instead of it, with sync_once 1 in header"),
    ("uid不能包含特殊字符", "uid may not have @, # or &"),
    ("uid过长", "uid is too long"),
    ("用户uid不能为空", "uid is missing"),
    ("用户UID不能为空", "uid is missing"),
    ("系统账号不允许更新token", "uid is the system account, which has no token"),
    ("最后一次messageSeq不能为0", "last_message_seq is missing"),
    ("payload过大", "payload is too large"),
    ("event_key过多", "this message has too many event keys"),
    ("limit不能为负数", "limit is below 0"),
    ("before_time不能为负数", "before_time is below 0"),
    ("节点不存在", "node_id is not a node of this cluster"),
    ("系统繁忙", "the server is busy: try again soon"),
    ("密码不能为空", "password is missing"),
    ("用户名不能为空", "username is missing"),
    ("用户名或密码错误", "username or password is wrong"),
    ("尝试次数过多", "too many wrong passwords: try again later"),
    ("没有权限", "the caller does not have permission for this"),
];

/// Returns the hint for a text. `None`: the text is in English, or contains English.
pub(super) fn hint_for(text: &str) -> Option<Cow<'static, str>> {
    let has_english = text.contains("！ ");
    if text.is_empty() || has_english {
        return None;
    }
    if text == "数据格式有误！" {
        return Some("the body does not have the format that this route expects: see /docs".into());
    }
    if let Some((_, hint)) = HINTS.iter().find(|(prefix, _)| text.starts_with(prefix)) {
        return Some((*hint).into());
    }
    match text.split_once("不能为空") {
        Some((field, _)) if field.is_ascii() => Some(format!("{field} is missing").into()),
        _ if text.contains("失败") => Some("the request failed on the server: see its log for the cause".into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_names_the_field() {
        for (text, expected) in [
            ("uid不能为空！", "uid is missing"),
            ("频道ID不能为空！", "channel_id is missing"),
            ("channel_id不能为空", "channel_id is missing"),
            ("数据格式有误！: EOF", "the body is empty: send JSON"),
            ("获取在线状态失败！", "the request failed on the server: see its log for the cause"),
            ("uid cannot be empty", ""),
            ("数据格式有误！: unknown name \"id\", did you mean uid?", ""),
            ("系统账号不能清除！ The system account cannot be erased", ""),
        ] {
            assert_eq!(hint_for(text).unwrap_or_default(), expected, "{text}");
        }
    }
}
