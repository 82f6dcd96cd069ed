//! Texts of the Processes page. Many come in pairs: first the state, then what to do.

use crate::lang::texts;

texts! {
    all_ready(count) = "{count} of {count} processes are ready", "{count} 个进程全部就绪";
    some_ready(count, total) = "{count} of {total} processes are ready", "{total} 个进程中 {count} 个就绪";
    nothing_runs = "No process is running", "没有进程在运行";
    select_process_help = "Each process runs independently. Select one to see the reason for its state.",
        "各部分独立运行。选择一项可查看其状态的原因。";
    replacing = "Processes are being replaced", "正在替换进程";
    scaling = "The number of workers is changing", "正在调整工作进程数";
    stopping_node = "The node is stopping", "节点正在停止";
    starting_node = "The node is starting", "节点正在启动";
    managed_by_systemd = "This node runs on systemd units", "此节点由 systemd 单元运行";
    use_systemctl = "There is no supervisor here: this page only shows the states. Change them with these commands.",
        "此处没有 supervisor：这里只显示状态，请用以下命令操作。";
    supervisor_down = "The supervisor is not responding", "supervisor 没有响应";
    supervisor_down_help = "The other processes keep running. systemd restarts it; without systemd, start it yourself.",
        "其他部分照常运行。它会由 systemd 或由您重新启动。";

    process = "Process", "进程";
    state_column = "State", "状态";
    last_hour = "Last hour", "过去一小时";
    uptime_column = "Uptime", "运行";
    crashes_column = "Crashes", "崩溃";
    memory = "Memory", "内存";
    busy = "Busy", "繁忙度";
    busy_with_wait(busy, wait) = "{busy} %, including {wait} % waiting for a CPU", "{busy} %，其中 {wait} % 在等待 CPU";
    no_outages = "no outages in the last hour", "整小时都在运行";
    outage_count(count) = "outages in the last hour: {count}", "过去一小时中断 {count} 次";

    ready = "ready", "就绪";
    starting = "starting", "启动中";
    waits_for(name) = "waiting for {name}", "等待 {name}";
    starts_in(time) = "starts in {time}", "{time}后启动";
    starts_soon = "restarting", "即将重启";
    stopping = "stopping", "结束中";
    held = "on hold", "已保持";
    remote_process_fails(name, node) = "{name} is failing on node {node}", "节点 {node} 上的 {name} 出现故障";
    on_the_other_nodes(state) = "On the other nodes: {state}.", "其他节点：{state}。";
    remote_process_help(address) = "To restart it or read its whole log, run wkctl on the machine of {address}:",
        "如需重启或查看完整日志，请在 {address} 所在的机器上运行 wkctl：";
    stopped = "stopped", "已停止";
    state_failed = "failed", "已放弃";
    degraded = "degraded", "受限";
    unresponsive = "not responding", "无响应";

    ready_for(time) = "Ready for {time}, with no restarts.", "已就绪 {time}，启动以来从未中断。";
    ready_again(time, details) = "Ready for {time}. {details}", "已就绪 {time}。{details}";
    ended_by_command = "The previous process was stopped by a command.", "前一个进程按命令结束。";
    ended_from_outside(signal) = "The previous process was killed externally by signal {signal}.",
        "前一个进程被外部信号 {signal} 终止。";
    ended_with(details) = "The previous process exited: {details}.", "前一个进程已结束：{details}。";
    few_seconds = "a few seconds", "几秒";
    below_ten_s = "< 10 s", "< 10 秒";
    is_starting = "It is starting.", "正在启动。";
    is_waiting = "It is waiting for other processes:", "正在等待其他进程：";
    runs_degraded = "It is running, but degraded:", "它在工作，但功能受限：";
    is_unresponsive = "It is not responding, and will be replaced if this continues.",
        "它没有响应。若持续下去，将被替换。";
    is_stopping = "It is finishing its current work before it exits.", "它会完成已开始的工作，然后结束。";
    stays_held = "It is on hold: nothing restarts or replaces it until you release it.",
        "已保持：在解除之前不会被重启或替换。";
    is_stopped = "It was stopped by a command.", "已按命令停止。";
    has_failed_for_good = "It is not restarted, because it would fail the same way again.",
        "已放弃：再次启动也会同样结束。";
    crashes(count, time) = "It crashed {count} times since {time}.", "自 {time} 起崩溃 {count} 次。";
    crashed = "It exited unexpectedly and is being restarted.", "它自行结束，正在重新启动。";

    cause_oom = "It exceeded its memory limit.", "它需要的内存超过上限。";
    cause_config = "It refuses its configuration.", "它拒绝当前配置。";
    cause_rights = "It lacks a permission.", "它缺少权限。";
    cause_spawn = "Its program cannot be started.", "无法启动其程序。";
    cause_hang = "It stopped responding.", "它停止了响应。";
    cause_slow = "It was not ready in time.", "它没有按时就绪。";

    advice_heading = "Suggested fix", "解决办法";
    help_oom = "Raise its limit in the configuration, then reload the configuration:",
        "在配置中提高上限，然后重新读取：";
    help_config = "Its last log lines name the key. Correct the file, reload it, and start the process.",
        "最后几行日志指出了配置项。改正文件，重新读取，然后启动进程。";
    help_rights = "Its last log lines name the file or address. Give the node's user access to it.",
        "最后几行日志指出了文件或地址。请授予节点用户访问权限。";
    help_spawn = "Install the program again, then start the process.", "请重新安装程序，然后启动进程。";
    help_stopped = "Start it, and the queued work continues.", "请启动它，等待它的内容会随即继续。";
    help_log = "The last lines of its log say what it was doing.", "日志的最后几行说明了它当时在做什么。";
    help_slow = "Check the disk and the load of this machine. This key gives the process more time:",
        "请检查本机的磁盘和负载。以下配置项可延长时限：";

    next_start = "Next start", "下次启动";
    next_start_delays(time, following) = "in {time}, then after {following}", "{time}后，再下次间隔 {following}";
    open_files = "Open files", "打开的文件";
    n_of_total(count, total) = "{count} of {total}", "{count} / {total}";
    mechanism = "Mechanism", "工作方式";
    outdated = "Outdated", "旧版";
    outdated_program = "It runs an older program than the installed one.", "它运行的程序已被替换。";
    outdated_config = "It has an older configuration.", "它使用较旧的配置。";
    last_lines = "Last log lines", "日志最后几行";
    data = "Data", "数据";
    limits = "Limits", "限制";
    config_file_refused = "The configuration file was refused. The last valid one stays in effect:",
        "配置文件被拒绝，仍使用上一份有效配置：";
    config_pending(keys) = "These keys take effect at the next start of the supervisor: {keys}",
        "以下配置项在 supervisor 下次启动后生效：{keys}";

    back = "Back", "返回";
    log = "Log", "日志";
    restart_button = "Restart…", "重启…";
    hold = "Hold", "保持";
    release = "Release", "解除保持";
    start_now = "Start now", "立即启动";
    kill_button = "Kill…", "终止…";
    reload_config = "Reload configuration…", "读取配置…";
    scale_button = "Scale workers…", "调整工作进程数…";
    upgrade_button = "Upgrade…", "升级…";
    stop_upgrade = "Stop upgrade", "到此为止";

    restart_title(name) = "Restart {name}", "重启 {name}";
    restart = "Restart", "重启";
    restart_help = "It finishes its current work, exits, and starts again.", "它会完成已开始的工作，结束后重新启动。";
    impact_cluster(time) = "Messages, most logins and HTTP requests wait for about {time}.",
        "消息、大多数登录和 HTTP 请求约等待 {time}。";
    impact_gateway(count) = "{count} clients are disconnected. They reconnect automatically, most within 30 s.",
        "{count} 个客户端会断开，它们会自动重新连接，大多在 30 秒内。";
    impact_gateway_reexec =
        "All clients pause briefly. They stay connected if the gateway can reexec into the installed program.",
        "所有客户端会短暂等待。如果已安装的程序能够接管，它们会保持连接。";
    impact_api(time) = "HTTP requests wait for about {time}. This page recovers automatically.",
        "HTTP 请求约等待 {time}。本页面会自动恢复。";
    impact_user(time) = "Logins and messages of its users wait for about {time}. Clients stay connected.",
        "其用户的登录和消息约等待 {time}。客户端保持连接。";
    impact_channel(time) = "Messages to its channels wait for about {time}. Clients stay connected.",
        "发往其频道的消息约等待 {time}。客户端保持连接。";
    impact_push(time) = "Deliveries to its users wait for about {time}. Clients stay connected.",
        "对其用户的投递约等待 {time}。客户端保持连接。";
    impact_plugins(time) = "Its plugins restart. Requests to them wait for about {time}.",
        "其插件会结束并重新启动。需要插件答复的内容约等待 {time}。";

    kill_title(name) = "Kill {name}", "终止 {name}";
    kill = "Kill", "终止";
    kill_help = "It exits immediately, as in a crash. Clients stay connected and nothing is lost.",
        "它会像崩溃一样立即中断工作。客户端保持连接，不会丢失任何内容。";
    kill_demo_only = "This button is enabled by demo.kill: true.", "此按钮因 demo.kill: true 而出现。";

    scale_workers = "Scale workers", "调整工作进程数";
    scale = "Scale", "调整";
    scale_reset(pool) = "Return {pool} to its configured size or range", "将 {pool} 恢复为配置的数量或范围";
    scale_automatic(pool, min, max) =
        "{pool} follows the load, from {min} to {max}. Another number here stops that.",
        "{pool} 随负载在 {min} 到 {max} 之间自动调整。在此改为其他数量后将不再自动调整。";
    scale_help(cores) =
        "Work moves to the new processes while clients stay connected. This machine has {cores} cores.",
        "工作会移交到新进程，客户端保持连接。本机有 {cores} 个核心。";

    upgrade = "Upgrade", "升级";
    upgrade_help =
        "These processes are replaced one by one, and each is checked before the next. The upgrade stops at the first \
         failure and leaves the rest unchanged.",
        "以下进程逐个替换，每个验证后再继续。遇到第一个异常即停止，其余保持不变。";
    nothing_to_upgrade = "Every process runs the installed program with the current configuration.",
        "所有进程都在运行已安装的程序和当前配置。";
    upgrade_duration(time) = "It takes about {time}.", "约需 {time}。";
    include_gateway(count) = "Replace the gateway too: {count} clients reconnect, most within 30 s",
        "同时替换 gateway：{count} 个客户端会重新连接，大多在 30 秒内";
    include_gateway_help = "The gateway is skipped unless you select it, because its clients would have to reconnect.",
        "除非勾选，否则不替换 gateway，因为其客户端需要重新连接。";
    canary_option = "Stop after the first process, to compare", "替换第一个进程后停止，以便对比";
    rollback_help =
        "The old program is no longer installed. To roll back, install the older version and upgrade to it.",
        "旧程序已不在本机。如需退回，请安装旧版本，再升级到该版本。";
    supervisor_upgrade_help = "Upgrade the supervisor itself with this command; the other processes keep running:",
        "supervisor 本身用以下命令替换，其他进程照常运行：";

    clients_disconnected = "clients disconnected", "断开的客户端";
    clients_online(count) = "{count} connected", "{count} 在线";
    replaced_progress(count, total) = "{count} of {total} replaced", "已替换 {count} / {total}";
    all_replaced(count) = "Done: {count} replaced", "已替换 {count} 个进程";
    not_all_replaced = "The upgrade did not complete", "升级提前停止";

    flash_restarted(name) = "{name} was restarted.", "{name} 已重启。";
    flash_restarting(name) = "{name} is being restarted.", "正在重启 {name}。";
    flash_started(name) = "{name} was started.", "{name} 已启动。";
    flash_held(name) = "{name} is on hold.", "{name} 已保持。";
    flash_released(name) = "{name} is released.", "{name} 已解除保持。";
    flash_killed(name) = "{name} was killed.", "{name} 已终止。";
    flash_scaled = "The number of workers is being changed.", "正在调整工作进程数。";
    flash_upgrade_started = "The upgrade has started.", "升级已开始。";
    flash_upgrade_stopped = "The upgrade is stopping. Replaced processes are not rolled back.",
        "升级到此为止，已替换的保持不变。";
    flash_failed(reason) = "The action failed: {reason}", "未执行：{reason}";

    log_title(name) = "Log of {name}", "{name} 的日志";
    log_lead = "Newest lines are at the bottom. The log updates automatically.", "最新一行在最后，会自动更新。";
    log_in_journal(command) = "The journal has the log of this process: {command}",
        "此进程的日志在 systemd 日志中：{command}";
    no_lines = "No log lines yet", "还没有日志";
    no_such_process(name) = "There is no process {name}", "没有进程 {name}";
}
