//! Texts of the Processes page. Many come in pairs: first the state, then what to do.

use crate::pages::lang::texts;

texts! {
    all_ready(n) = "{n} of {n} processes are ready", "{n} 个进程全部就绪";
    some_ready(n, all) = "{n} of {all} processes are ready", "{all} 个进程中 {n} 个就绪";
    nothing_runs = "Nothing runs", "没有进程在运行";
    select_one = "Each part runs on its own. Select one to see why it is in its state.", "各部分独立运行。选择一项可查看其状态的原因。";
    replacing = "Processes are being replaced", "正在替换进程";
    scaling = "The number of workers is changing", "正在调整工作进程数";
    stopping_node = "The node is stopping", "节点正在停止";
    starting_node = "The node is starting", "节点正在启动";
    on_units = "This node runs on systemd units", "此节点由 systemd 单元运行";
    use_systemctl = "There is no supervisor here: this page only shows the states. Change them with these commands.", "此处没有 supervisor：这里只显示状态，请用以下命令操作。";
    supervisor_away = "The supervisor does not answer", "supervisor 没有响应";
    all_go_on = "Everything else goes on without it. It is started again by systemd, or by you.", "其他部分照常运行。它会由 systemd 或由您重新启动。";

    process = "Process", "进程";
    state_now = "State", "状态";
    last_hour = "Last hour", "过去一小时";
    up = "Up", "运行";
    crashes_now = "Crashes", "崩溃";
    memory = "Memory", "内存";
    ran_on = "ran the whole hour", "整小时都在运行";
    pauses(n) = "pauses in the last hour: {n}", "过去一小时中断 {n} 次";

    ready = "ready", "就绪";
    starting = "starting", "启动中";
    waits_for(name) = "waits for {name}", "等待 {name}";
    starts_in(time) = "starts in {time}", "{time}后启动";
    starts_soon = "starts again", "即将重启";
    ends = "ends", "结束中";
    held = "held", "已保持";
    rests = "rests", "待命";
    stopped = "stopped", "已停止";
    given_up = "given up", "已放弃";
    limited = "limited", "受限";
    silent = "does not answer", "无响应";

    ready_for(time) = "Ready for {time}. It has not ended since it was started.", "已就绪 {time}，启动以来从未中断。";
    ready_again(time, how) = "Ready for {time}. {how}", "已就绪 {time}。{how}";
    ended_by_order = "The one before it ended by order.", "前一个进程按命令结束。";
    ended_from_outside(signal) = "The one before it was killed from outside, with signal {signal}.", "前一个进程被外部信号 {signal} 终止。";
    ended_with(how) = "The one before it ended: {how}.", "前一个进程已结束：{how}。";
    some_seconds = "a few seconds", "几秒";
    below_ten_s = "< 10 s", "< 10 秒";
    is_starting = "It is starting.", "正在启动。";
    is_waiting = "It waits for others:", "正在等待其他进程：";
    is_limited = "It works, but not with everything:", "它在工作，但功能受限：";
    is_silent = "It does not answer. It is replaced if this goes on.", "它没有响应。若持续下去，将被替换。";
    is_ending = "It finishes what it has begun, then it ends.", "它会完成已开始的工作，然后结束。";
    is_stuck = "The kernel cannot end it. Usually a disk does not respond.", "内核无法结束它，通常是磁盘没有响应。";
    stays_held = "It is held: nothing restarts or replaces it until you release it.", "已保持：在解除之前不会被重启或替换。";
    is_stopped = "It was stopped by order.", "已按命令停止。";
    is_given_up = "It was given up: another start would end the same way.", "已放弃：再次启动也会同样结束。";
    crashes(count, time) = "It crashed {count} times since {time}.", "自 {time} 起崩溃 {count} 次。";
    crashed = "It ended by itself and is started again.", "它自行结束，正在重新启动。";

    because_oom = "It needs more memory than it may have.", "它需要的内存超过上限。";
    because_config = "It refuses its configuration.", "它拒绝当前配置。";
    because_rights = "It lacks a permission.", "它缺少权限。";
    because_spawn = "Its program cannot be started.", "无法启动其程序。";
    because_hang = "It no longer answered.", "它停止了响应。";
    because_slow = "It was not ready in time.", "它没有按时就绪。";

    what_helps = "What helps", "解决办法";
    help_oom = "Raise its limit in the configuration, then reload the configuration:", "在配置中提高上限，然后重新读取：";
    help_config = "Its last lines name the key. Correct the file, reload it, and start the process.", "最后几行日志指出了配置项。改正文件，重新读取，然后启动进程。";
    help_rights = "Its last lines name the file or address. Give the user of the node access to it.", "最后几行日志指出了文件或地址。请授予节点用户访问权限。";
    help_spawn = "Install the program again, then start the process.", "请重新安装程序，然后启动进程。";
    help_stopped = "Start it: the work that waits for it will then continue.", "请启动它，等待它的内容会随即继续。";
    help_log = "The last lines of its log say what it was doing.", "日志的最后几行说明了它当时在做什么。";
    help_slow = "Look at the disk and the load of this machine. This key gives it more time:", "请检查本机的磁盘和负载。以下配置项可延长时限：";

    next_start = "Next start", "下次启动";
    then_after(time, then) = "in {time}, then after {then}", "{time}后，再下次间隔 {then}";
    files = "Open files", "打开的文件";
    of(n, all) = "{n} of {all}", "{n} / {all}";
    works_by = "Works by", "工作方式";
    waits_for_restart = "Old", "旧版";
    old_program = "It runs a program that has been replaced since.", "它运行的程序已被替换。";
    old_config = "It has an older configuration.", "它使用较旧的配置。";
    last_lines = "Last lines of its log", "日志最后几行";
    data = "Data", "数据";
    limits = "Limits", "限制";
    refused_file = "The configuration file was refused. The last good one stays in force:", "配置文件被拒绝，仍使用上一份有效配置：";
    config_waits(keys) = "These keys come into force with the next start of the supervisor: {keys}", "以下配置项在 supervisor 下次启动后生效：{keys}";

    back = "Back", "返回";
    log = "Log", "日志";
    restart_it = "Restart…", "重启…";
    hold = "Hold", "保持";
    release = "Release", "解除保持";
    start_now = "Start now", "立即启动";
    kill_it = "Kill…", "终止…";
    read_config = "Read configuration…", "读取配置…";
    scale_it = "Scale workers…", "调整工作进程数…";
    upgrade_it = "Upgrade…", "升级…";
    stop_here = "Stop here", "到此为止";

    restart_name(name) = "Restart {name}", "重启 {name}";
    restart = "Restart", "重启";
    finishes = "It finishes what it has begun, ends, and starts again.", "它会完成已开始的工作，结束后重新启动。";
    pause_cluster(time) = "Messages, most logins and HTTP requests wait for about {time}.", "消息、大多数登录和 HTTP 请求约等待 {time}。";
    pause_gateway(n) = "{n} clients are disconnected. They connect again by themselves, most within 30 s.", "{n} 个客户端会断开，它们会自动重新连接，大多在 30 秒内。";
    pause_all = "All clients wait for a moment. They stay connected, if the installed program can take them over.", "所有客户端会短暂等待。如果已安装的程序能够接管，它们会保持连接。";
    pause_api(time) = "HTTP requests wait for about {time}. This page goes on by itself.", "HTTP 请求约等待 {time}。本页面会自动恢复。";
    pause_user(time) = "Logins and messages of its users wait for about {time}. Clients stay connected.", "其用户的登录和消息约等待 {time}。客户端保持连接。";
    pause_channel(time) = "Messages to its channels wait for about {time}. Clients stay connected.", "发往其频道的消息约等待 {time}。客户端保持连接。";
    pause_push(time) = "Deliveries to its users wait for about {time}. Clients stay connected.", "对其用户的投递约等待 {time}。客户端保持连接。";
    pause_plugins(time) = "Its plugins end and start again. Requests to them wait for about {time}.", "其插件会结束并重新启动。需要插件答复的内容约等待 {time}。";

    kill_name(name) = "Kill {name}", "终止 {name}";
    kill = "Kill", "终止";
    as_in_a_crash = "It ends at once, in the middle of its work, as in a crash. Clients stay connected and nothing is lost.", "它会像崩溃一样立即中断工作。客户端保持连接，不会丢失任何内容。";
    only_demo = "The button is there because of demo.kill: true.", "此按钮因 demo.kill: true 而出现。";

    scale_workers = "Scale workers", "调整工作进程数";
    scale = "Scale", "调整";
    work_moves(cores) = "Work moves to the new processes while clients stay connected. This machine has {cores} cores.", "工作会移交到新进程，客户端保持连接。本机有 {cores} 个核心。";

    upgrade = "Upgrade", "升级";
    one_by_one = "These processes are replaced one by one, and each is checked before the next. It stops at the first bad one; the others stay as they are.", "以下进程逐个替换，每个验证后再继续。遇到第一个异常即停止，其余保持不变。";
    nothing_to_upgrade = "Every process runs the installed program with the present configuration.", "所有进程都在运行已安装的程序和当前配置。";
    takes(time) = "It takes about {time}.", "约需 {time}。";
    gateway_too(n) = "Replace the gateway too: {n} clients connect again, most within 30 s", "同时替换 gateway：{n} 个客户端会重新连接，大多在 30 秒内";
    gateway_later = "The gateway is left out unless you tick it: its clients would have to connect again.", "除非勾选，否则不替换 gateway，因为其客户端需要重新连接。";
    first_one = "Stop after the first process, to compare", "替换第一个进程后停止，以便对比";
    no_way_back = "The old program is no longer here. To go back, install the older version and upgrade to that.", "旧程序已不在本机。如需退回，请安装旧版本，再升级到该版本。";
    supervisor_first = "The supervisor itself is replaced with this command; all others go on:", "supervisor 本身用以下命令替换，其他进程照常运行：";

    clients_disconnected = "clients disconnected", "断开的客户端";
    clients_online(n) = "{n} connected", "{n} 在线";
    replaced_of(n, all) = "{n} of {all} replaced", "已替换 {n} / {all}";
    all_replaced(n) = "Done: {n} replaced", "已替换 {n} 个进程";
    not_all_replaced = "The upgrade stopped before its end", "升级提前停止";

    said_restarted(name) = "{name} was restarted.", "{name} 已重启。";
    said_restarts(name) = "{name} is being restarted.", "正在重启 {name}。";
    said_started(name) = "{name} was started.", "{name} 已启动。";
    said_held(name) = "{name} is held.", "{name} 已保持。";
    said_released(name) = "{name} is released.", "{name} 已解除保持。";
    said_killed(name) = "{name} was killed.", "{name} 已终止。";
    said_scaled = "The number of workers is being changed.", "正在调整工作进程数。";
    said_upgrade = "The upgrade has begun.", "升级已开始。";
    said_stopped_here = "The upgrade stops here. What was replaced stays.", "升级到此为止，已替换的保持不变。";
    said_not_done(why) = "This was not done: {why}", "未执行：{why}";

    log_of(name) = "Log of {name}", "{name} 的日志";
    newest_last = "The newest line is the last one. The log updates by itself.", "最新一行在最后，会自动更新。";
    log_on_units(command) = "The journal has the log of this process: {command}", "此进程的日志在 systemd 日志中：{command}";
    no_lines = "There are no lines yet", "还没有日志";
    no_such_process(name) = "There is no process {name}", "没有进程 {name}";
}
