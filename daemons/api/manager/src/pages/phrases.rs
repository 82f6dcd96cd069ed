//! Translations of sentences from other processes, plugins and webhooks, which come in English.
//!
//! Only for display: no decision depends on them. A sentence that is not in the list stays in English.
//! `cargo xtask check` reports phrases that no program produces any more.

use wk_business::erasure_steps::ERASURE_BAN_REASON;

use super::lang::Lang;

/// Sentences in both languages. `{}` is a placeholder for a variable part, which is translated too. The first match is
/// used.
const PHRASES: &[(&str, &str)] = &[
    ("no answer within {} s", "{} 秒内没有响应"),
    (ERASURE_BAN_REASON, "正在清除"),
    ("no answer in time", "未及时响应"),
    // From the supervisor: how a process ended, and what happens next.
    ("{}; next try in {} s; crash loop", "{}；{} 秒后重试；反复崩溃"),
    ("{}; next try in {} s", "{}；{} 秒后重试"),
    ("{}; not restarted, `wkctl start` tries again", "{}；不再自动重启，可用 `wkctl start` 重试"),
    (
        "crash loop: {} crashes within {} s, the last one: {}; it is tried again",
        "反复崩溃：{} 次（{} 秒内），最近一次：{}；会继续重试",
    ),
    ("exit 64 (usage)", "退出码 64（参数错误）"),
    ("exit 75 (temporary failure)", "退出码 75（暂时失败）"),
    ("exit 77 (permission denied)", "退出码 77（权限不足）"),
    ("exit 78 (configuration refused)", "退出码 78（配置被拒绝）"),
    ("restarts, because the other nodes have continued without it", "其他节点已接替工作，正在重新开始"),
    ("exit 0, and left a process behind: must run in the foreground", "退出码 0，但留下了后台进程：必须在前台运行"),
    ("signal 9 (KILL, not ours, perhaps out of memory)", "信号 9（KILL，来自外部，可能内存不足）"),
    ("signal 15 (TERM, not ours)", "信号 15（TERM，来自外部）"),
    ("signal {} sent by {}", "信号 {}，发送者：{}"),
    ("signal {}", "信号 {}"),
    ("no key differs", "配置没有变化"),
    ("1 key applies at once", "1 项配置已生效"),
    ("{} keys apply at once", "{} 项配置已生效"),
    ("pending restart: {}", "等待重启：{}"),
    ("with the next start of the supervisor: {}", "supervisor 下次启动后生效：{}"),
    ("the certificate is read again", "已重新读取证书"),
    ("configuration refused, the old one holds: {}", "新配置被拒绝，继续使用原配置：{}"),
    ("no answer from {}", "{} 没有响应"),
    ("it had not begun", "尚未开始"),
    ("the processes that were started keep running", "已启动的部分保持不变"),
    ("the processes that it started are stopped again", "已启动的部分会再次停止"),
    ("the current step is finished, the rest is left as it is", "已开始的部分会完成，其余保持不变"),
    ("{} needs the role {}, this peer has {}: {}", "{} 需要角色 {}，调用者只有 {}：{}"),
    ("{} is not for the pages of the manager: use wkctl", "{} 不能在管理页面中执行：请使用 wkctl"),
    (
        "{} is not for processes that the node has started: use wkctl in a shell of your own",
        "{} 不能由节点启动的进程执行：请在自己的终端中使用 wkctl",
    ),
    ("killed by the kernel: out of memory", "因内存不足被内核终止"),
    ("gone, exit status unknown", "已消失，退出状态未知"),
    ("not ready before the start timeout", "未在启动时限内就绪"),
    ("said for too long that it cannot take work (unreadyRestart)", "长时间表示无法工作 (unreadyRestart)"),
    ("hang: {}", "无响应：{}"),
    ("health connection lost", "健康检查连接中断"),
    ("{} of {} liveness checks missed", "存活检查未响应 {} / {} 次"),
    ("what it needs is away: {}", "所需进程不可用：{}"),
    ("what it needs is away", "所需进程不可用"),
    ("says it cannot take work: {}", "表示无法工作：{}"),
    ("says it cannot take work", "表示无法工作"),
    ("waits for its turn", "等待启动"),
    ("waits for {} and {} more", "等待 {} 以及另外 {} 个进程"),
    ("waits for {}", "等待 {}"),
    ("no health answer yet", "尚无健康检查响应"),
    ("{} is not running; use start", "{} 未运行，请先启动"),
    ("{} is held; `wkctl unhold {}` first", "{} 已保持不动，请先运行 `wkctl unhold {}`"),
    ("pages may kill only workers", "页面只能终止 worker 进程"),
    ("too many commands are waiting", "等待中的命令过多"),
    ("the supervisor is ending", "supervisor 正在退出"),
    (
        "overloaded: {} messages were refused; reduce the load, or add processors",
        "过载：已拒绝 {} 条消息；请降低负载或增加处理器",
    ),
    // Nodes of a cluster.
    ("node {}, which serves, says: {}", "服务节点 {} 报告：{}"),
    ("node {}, which has shards, says: {}", "负责分片的节点 {} 报告：{}"),
    ("takes no clients, because node {} does not deliver to them", "不接受客户端，因为节点 {} 无法向其投递消息"),
    (
        "this node takes no clients, because node {} does not deliver to them",
        "本节点不接受客户端，因为节点 {} 无法向其投递消息",
    ),
    ("is marked as down until all other nodes reach it", "已被标记为下线，直到其他所有节点都能与其通信"),
    (
        "needs {} ms for a round trip to node {}, and the limit is {} ms: check the network",
        "往返时延为 {} 毫秒（到节点 {}），上限为 {} 毫秒：请检查网络",
    ),
    (
        "needs {} s for each write to its disk: check the disk, and what else uses it",
        "每次写入磁盘需要 {} 秒：请检查磁盘，以及是否有其他程序占用",
    ),
    // Damaged files.
    ("reports that {}", "{}"),
    (
        "{} is damaged, like {} more that `wkctl verify` lists. {}",
        "{} 已损坏，另有 {} 个损坏的文件，见 `wkctl verify`。{}",
    ),
    ("{} is damaged. {}", "{} 已损坏。{}"),
    (
        "Stop the node, and put the file back from a copy, or restore a backup, or save everything readable with \
         `wkctl salvage NEW_FOLDER`",
        "请停止节点，然后从副本放回该文件，或恢复备份，或用 `wkctl salvage NEW_FOLDER` 抢救所有可读的数据",
    ),
    ("The node repairs itself with the data of the other nodes", "节点会用其他节点的数据自行修复"),
    ("{}, but has to wait: {}", "{}，但需要等待：{}"),
    // Disks and certificates.
    (
        "the disk of {} is nearly full: {} MB free, storage.diskReserve keeps {} MB; no message is stored here until \
         there is room. Delete or move files, or enlarge the disk, or lower storage.diskReserve: the whole disk has {} \
         MB",
        "{} 所在磁盘即将写满：剩余 {} MB，storage.diskReserve 保留 {} MB；空间足够前此处不会存储消息。\
         请删除或移走文件、扩大磁盘，或调低 storage.diskReserve：磁盘共 {} MB",
    ),
    (
        "the disk of {} is nearly full: {} MB free, storage.diskReserve keeps {} MB; no message is stored here until \
         there is room. Delete or move files, or enlarge the disk",
        "{} 所在磁盘即将写满：剩余 {} MB，storage.diskReserve 保留 {} MB；空间足够前此处不会存储消息。\
         请删除或移走文件，或扩大磁盘",
    ),
    ("the certificate in {} ends on {}: renew it", "证书 {} 将于 {} 到期：请续期"),
    (
        "the certificate in {} has ended on {}, clients refuse it: renew it",
        "证书 {} 已于 {} 到期，客户端会拒绝：请续期",
    ),
    (
        "the certificate in {} begins on {}, clients refuse it: look at the clock of this machine, or use another one \
         until then",
        "证书 {} 自 {} 起生效，客户端会拒绝：请检查本机时钟，或在此之前使用其他证书",
    ),
    (
        "an import has left channels closed for writing: {}. `wkctl import --stop` opens them",
        "导入后仍有频道禁止写入：{}。`wkctl import --stop` 可恢复写入",
    ),
    // Results in the list of who did what.
    ("refused", "已拒绝"),
    ("refused; the log has {} more", "已拒绝；日志中还有 {} 条"),
    ("messages: {}, lists: {}, devices: {}, conversations: {}", "消息：{}，名单：{}，设备：{}，会话：{}"),
    ("{} dead letters", "{} 条死信"),
    ("{} passed over", "已跳过 {} 条"),
    ("no answer: the connection had ended", "没有应答：连接已断开"),
    // Webhooks.
    ("backend answered {}: only 200 counts", "后端返回 {}：只有 200 算成功"),
    (
        "backend answered {} and names {}: configure the address that takes the POST itself",
        "后端返回 {} 并指向 {}：请配置直接接收 POST 的地址",
    ),
    ("backend answered {} and broke off", "后端返回 {} 后中断了连接"),
    ("backend answered that it failed", "后端返回处理失败"),
    ("backend answered {}", "后端返回 {}"),
    ("http: {}", "HTTP：{}"),
    ("gRPC: {}", "gRPC：{}"),
    ("Connection refused (os error 111)", "连接被拒绝"),
    ("Connection reset by peer (os error 104)", "连接被对方重置"),
    // About programs of plugins.
    ("crash loop: {}; the next try comes after {} minutes", "反复崩溃：{}；{} 分钟后重试"),
    ("it is not executable: {}", "没有执行权限：{}"),
    ("it cannot be started: {}", "无法启动：{}"),
    ("it is made for {}, and this machine is {}", "程序为 {} 编译，而本机是 {}"),
    ("it took {} MB of memory, and plugin.memory allows {}", "占用了 {} MB 内存，plugin.memory 只允许 {}"),
    ("it ended with code {}", "已结束，退出码 {}"),
    ("it was ended by signal {}", "被信号 {} 终止"),
    ("it did not answer any more", "不再响应"),
    // About settings of plugins.
    ("the plugin refuses this change: {}", "插件拒绝此更改：{}"),
    ("changing `{}` needs the right to read message texts", "更改 `{}` 需要查看消息内容的权限"),
    (
        "a new `{}` needs `{}` again: enter it in the same change, or leave it empty",
        "更改 `{}` 时需重新输入 `{}`，或将其留空",
    ),
    (
        "`{}` has changed, but still contains ******: enter its credentials again",
        "`{}` 已更改，但仍含有 ******：请重新输入其中的凭据",
    ),
    // About calls to plugins.
    ("{}; 1 message waits", "{}；1 条消息等待中"),
    ("{}; {} messages wait", "{}；{} 条消息等待中"),
    ("{}: plugin disconnected", "{}：插件已断开"),
    ("{}: plugin does not answer in time", "{}：插件没有及时响应"),
    ("{}: plugin has too much to do", "{}：插件过于繁忙"),
    ("{}: plugin failed: {}", "{}：插件出错：{}"),
    ("{}: the plugin's answer cannot be read", "{}：无法理解插件的应答"),
];

impl Lang {
    /// Translates a sentence of another program, if it is known.
    pub(crate) fn translate(self, text: &str) -> String {
        if self == Self::Chinese { translate_phrase(PHRASES, text, |arg| self.translate(arg)) } else { text.to_owned() }
    }
}

/// Translates a text with the first phrase that matches. `translate_arg` translates the parts for `{}`. A text without
/// a match stays as it is.
fn translate_phrase(phrases: &[(&str, &str)], text: &str, translate_arg: impl Fn(&str) -> String) -> String {
    match phrases.iter().find_map(|(english, chinese)| Some((match_placeholders(english, text)?, chinese))) {
        Some((args, chinese)) => {
            let mut args = args.into_iter().map(translate_arg);
            chinese.split("{}").flat_map(|part| [part.to_owned(), args.next().unwrap_or_default()]).collect()
        }
        None => text.to_owned(),
    }
}

/// Returns the parts of `text` that match the `{}` placeholders of `phrase`. `None`: the phrase does not match.
fn match_placeholders<'a>(phrase: &str, text: &'a str) -> Option<Vec<&'a str>> {
    let mut parts = phrase.split("{}");
    let (mut rest, mut args) = (text.strip_prefix(parts.next()?)?, Vec::new());
    let mut parts = parts.peekable();
    while let Some(part) = parts.next() {
        // The last part must be at the end of the text.
        let (arg, after) = if parts.peek().is_none() { (rest.strip_suffix(part)?, "") } else { rest.split_once(part)? };
        args.push(arg);
        rest = after;
    }
    rest.is_empty().then_some(args)
}

#[cfg(test)]
mod tests {
    use wk_backends::webhook::sender::SenderError;

    use super::*;

    #[test]
    fn translates_known_phrases_and_keeps_others() {
        let zh = |text| Lang::Chinese.translate(text);
        assert_eq!(
            zh("crash loop: it ended with code 3; the next try comes after 5 minutes"),
            "反复崩溃：已结束，退出码 3；5 分钟后重试"
        );
        assert_eq!(
            zh("Send: plugin does not answer in time; 12 messages wait"),
            "Send：插件没有及时响应；12 条消息等待中"
        );
        assert_eq!(zh("http: Connection refused (os error 111)"), "HTTP：连接被拒绝");
        assert_eq!(
            zh("exit 78 (configuration refused); next try in 12.0 s; crash loop"),
            "退出码 78（配置被拒绝）；12.0 秒后重试；反复崩溃"
        );
        for other in ["", "it ended", "a text of a plugin", "无法启动"] {
            assert_eq!(zh(other), other);
        }
        assert_eq!(Lang::English.translate("it ended with code 3"), "it ended with code 3");
    }

    #[test]
    fn translates_the_full_disk_message() {
        for total_bytes in [1 << 30, 1 << 40] {
            let disk_space =
                wk_config::DiskSpace { folder: "/srv/im".into(), free_bytes: 5 << 20, used_bytes: 0, total_bytes };
            let translated = Lang::Chinese.translate(&disk_space.full_message(1 << 30));
            assert!(
                translated.starts_with("/srv/im 所在磁盘即将写满：剩余 5 MB") && !translated.contains("disk has"),
                "{translated}"
            );
            let remote = format!("node 2, which has shards, says: {}", disk_space.full_message(1 << 30));
            assert_eq!(Lang::Chinese.translate(&remote), format!("负责分片的节点 2 报告：{translated}"));
        }
    }

    #[test]
    fn translates_all_webhook_errors() {
        let moved = SenderError::Redirected { status: 302, location: "/login".into() };
        let errors = [
            SenderError::Timeout(std::time::Duration::from_secs(30)),
            SenderError::Status(204),
            SenderError::Status(500),
            SenderError::Refused,
            SenderError::TruncatedResponse(200),
            moved,
        ];
        for text in errors.map(|err| err.to_string()) {
            assert_ne!(Lang::Chinese.translate(&text), text);
        }
    }
}
