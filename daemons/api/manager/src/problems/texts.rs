//! Texts of the problems.

use crate::lang::texts;

texts! {
    status_unknown = "Status unknown: the supervisor is not responding", "无法确认状态：supervisor 没有响应";
    status_unknown_text = "Clients stay connected. For details, run wkctl status on this machine.",
        "客户端保持连接。可在本机运行 wkctl status 了解详情。";
    is_crash_looping(name) = "{name} keeps crashing", "{name} 反复崩溃";
    has_crashed_often(name) = "{name} has crashed several times", "{name} 已多次崩溃";
    crash_loop_ended = "It has recovered.", "已恢复运行。";
    has_fallen_back(name) = "The new program of {name} has failed", "{name} 的新程序已失败";
    has_fallen_back_text(reason) =
        "{reason}. The previous program is only kept until the node stops: install a working release, and roll again.",
        "{reason}。之前的程序只保留到节点停止为止：请安装可用的版本，然后再次升级。";
    is_not_running(name) = "{name} is not running", "{name} 未运行";
    was_stopped(name) = "{name} was stopped", "{name} 未运行，因为已被停止";
    is_not_responding(name) = "{name} is not responding", "{name} 没有响应";
    is_degraded(name) = "{name} is degraded", "{name} 仅部分工作";
    effect_and_cause(effect, cause) = "{effect}: {cause}", "{effect}：{cause}";

    effect_cluster = "Messages are delayed", "消息在等待";
    effect_cluster_text =
        "Clients stay connected. Their messages are stored and acknowledged when the process is back; after 5 s they \
         are told to retry.",
        "客户端保持连接。恢复后消息会被存储并应答；超过 5 秒则提示重发。";
    effect_refusing = "Messages are refused", "消息被拒绝";
    effect_damaged = "Stored data are damaged", "存储的数据已损坏";
    effect_gateway = "Clients are not connected", "客户端无法连接";
    effect_gateway_text = "They reconnect automatically. Messages to them are stored in the meantime.",
        "客户端会自动重试，期间发给他们的消息会被存储。";
    effect_user = "Logins and messages are delayed", "登录和消息在等待";
    effect_user_text = "Clients stay connected. Logins and new messages wait until the process is back.",
        "客户端保持连接。登录和发送需等待其恢复。";
    effect_channel = "Messages are delayed", "消息在等待";
    effect_channel_text =
        "Clients stay connected. Their messages are stored and acknowledged when the process is back.",
        "客户端保持连接。恢复后消息会被存储并应答。";
    effect_push = "Delivery is slow", "投递变慢";
    effect_push_text = "Clients stay connected and messages are stored. They are delivered when the process is back.",
        "客户端保持连接，消息已存储，恢复后送达设备。";
    effect_api = "API requests are delayed", "业务后端在等待";
    effect_api_text = "Clients are not affected. Requests to the HTTP API wait or are refused.",
        "客户端不受影响。对 HTTP API 的请求会等待或被拒绝。";
    effect_plugins = "Plugins are not responding", "插件没有响应";
    effect_plugins_text = "Clients stay connected, and messages are sent and delivered.",
        "客户端保持连接，消息照常发送和投递。";

    see_why = "See why", "查看原因";
    crashed_times(name, count, time) = "{name} has crashed {count} times in {time}",
        "{name} 在 {time}内崩溃 {count} 次";
    is_held(name) = "{name} is on hold", "{name} 已保持";
    is_held_text = "Nothing starts it until you release it.", "在您放开之前不会启动。";
    near_file_limit(name) = "{name} is near its open file limit", "{name} 的打开文件数即将用尽";
    near_file_limit_text(used, max) =
        "It uses {used} of {max}. At the limit it accepts no more connections: raise LimitNOFILE.",
        "已用 {used}，上限 {max}。超出后无法接受新连接：请提高 LimitNOFILE。";
    config_refused = "The configuration file was refused", "配置文件被拒绝";
    see_settings = "See settings", "查看设置";
    settings_pending = "Changed settings require a restart of the supervisor", "已更改的设置等待 supervisor 重启";
    token_auth_disabled = "Anybody can sign in as anybody", "任何人都能以任何身份登录";
    token_auth_disabled_text = "tokenAuthOn is off although mode is release: clients need no token.",
        "mode 为 release，但 tokenAuthOn 已关闭：客户端无需令牌。";
    run_wkctl_status(host) = "Clients stay connected. For details, run wkctl status on {host}.",
        "客户端保持连接。可在 {host} 上运行 wkctl status 了解详情。";
    disk_almost_full = "The disk is almost full", "磁盘即将写满";
    disk_left(free) = "{free} free. When the disk is full, messages are refused.", "剩余 {free}。写满后消息会被拒绝。";
    disk_full_in(time) = "The disk will be full in {time}", "磁盘将在 {time}后写满";
    see_channels = "See channels", "查看频道";
    webhook_lagging(name, time) = "Webhook {name}: events have waited for {time}", "Webhook {name}：事件已等待 {time}";
    webhook_lagging_text = "Your backend is not accepting them. They are queued, and nothing is lost.",
        "业务后端未接收。事件已保存，没有丢失。";
    has_dead_letters(name, count) = "Webhook {name} has dead letters: {count}",
        "Webhook {name}：业务后端始终未接收 {count} 个事件";
    has_dead_letters_text =
        "Your backend never accepted these events. They are kept: fix the backend, then retry them.",
        "事件已保存。后端修复后可重新发送。";
    events_lost = "Webhook events were lost", "Webhook 事件已丢失";
    events_lost_text =
        "Events msg.offline or user.onlinestatus have waited too long, or a worker died while they waited. The \
         messages are stored, but pushes may be missing. The logs of the workers and the api have the cause.",
        "msg.offline 或 user.onlinestatus 事件等待过久，或 worker 在事件等待期间退出。消息已保存，但可能缺少推送。\
         原因见 worker 和 api 的日志。";
    hook_effect_allow = "For now, messages are sent without a check.", "目前消息不经检查直接发送。";
    hook_effect_refuse = "For now, messages are refused.", "目前消息会被拒绝。";
    hook_bad_response = "The before-send hook returns invalid responses", "无法理解发送前钩子的应答";
    datasource_down_text = "For now, the node uses the channel data that it has stored.",
        "目前沿用节点已知的频道数据。";
    datasource_bad_response = "Your backend returns invalid channel data", "无法理解后端关于频道的应答";
    plugin_fails(name) = "Plugin {name} is failing", "插件 {name} 出错";
    new_version = "A new version is installed but not running yet.", "已安装新版本，尚未运行。";
    new_version_text = "It can replace the old one while your clients stay connected.",
        "可在客户端保持连接的情况下替换旧版本。";
    new_settings = "Changed settings are not applied yet.", "更改的设置尚未生效。";
    new_settings_text = "Some processes apply them only when they are replaced.", "部分进程在替换后才会读取。";
    plan_upgrade = "Plan the upgrade", "规划升级";
    see_processes = "See processes", "查看进程";
    is_stuck = "The kernel cannot kill it. The usual cause is an unresponsive disk.",
        "内核无法结束它，通常是磁盘没有响应。";
    hook_down = "The before-send hook is not responding", "发送前的钩子没有响应";
    datasource_down = "Your backend is not responding to queries for members and system accounts",
        "后端没有回答谁是成员或系统账号";
}
