# WuKongIM, one file for all daemons. The keys that are set have their defaults; values in comments are mostly examples.
# Remove what you do not change. docs/reference/configuration.md describes every key.
# Environment: WK_<KEY>, dots become underscores: cluster.nodeId is WK_CLUSTER_NODEID. It overrides the file; flags override both.
# A secret can be in a file of its own: WK_<KEY>_FILE, such as WK_MANAGERTOKEN_FILE=/run/secrets/token. Variables such as ${TOKEN} are not expanded here.
# Relative folders start at the working directory, ~ is the home folder. The file is UTF-8 or UTF-16; any other encoding is named in its first line: # coding: gbk
# Times: 500ms, 5s, 3m, 2h, 7d. Sizes: 512KB, 256MB, 1GB. Write the unit. `wksupervisor check` reports every problem at once.

mode: debug                       # debug, release, bench, test: log level; release hides the API pages and the demo
rootDir: ~/wukongim               # holds logs, data and generated secrets
# dataDir: /var/lib/wukongim      # default <rootDir>/data; --data DIR overrides it

addr: tcp://0.0.0.0:5100          # clients, TCP
wsAddr: ws://0.0.0.0:5200         # clients, WebSocket
# wssAddr: wss://0.0.0.0:5210     # clients, WebSocket with TLS; this and the next two need tls.certFile
# tlsAddr: tcp://0.0.0.0:5110     # clients, TCP with TLS
# httpsAddr: 0.0.0.0:5443         # backend API with TLS, beside httpAddr
# httpsOnly: true                 # httpAddr and manager.addr answer this machine only, unless they are set
# tls:                            # changed files are reloaded within 10s, without closing connections
#   certFile: /path/fullchain.pem # certificate with its chain; wssConfig.certFile and .keyFile are older names
#   keyFile: /path/privkey.pem    # not set: the key is in certFile
# httpAddr: 0.0.0.0:5001          # backend API; default: this machine only without managerToken; all addresses with it. A container needs one of the two
# managerToken: <secret>          # required header `token` of the API when set; `openssl rand -hex 16` makes one
# allowedOrigins: [https://app.example.com]   # web pages that may call the API while there is no managerToken
managerUID: ____manager
tokenAuthOn: true                 # CONNECT needs the token set by POST /user/token; false: anybody logs in under any name
# whitelistOffOfPerson: false     # allow lists of persons are checked; by default they are not
disableEncryption: false
disableJSONRPC: false
disableCMDMessageSync: false
connIdleTime: 3m                  # a connection without data for this long is closed

# clients:                        # client HTTP API, on which users read their own lists and histories with the token of their login; needs tokenAuthOn
#   addr: 0.0.0.0:5400            # not set: no such port
#   tls: true                     # with the certificate of tls; not set: a proxy in front of the port handles TLS
#   deny: [/channel/readers]      # paths that clients cannot use
#   idleTimeout: 75s              # idle connections are closed after this time; make it longer than the idle timeout of a proxy in front
#   editFor: 15m                  # users can edit their own messages for this time; not set: never
#   secret: ""                    # your backend signs tokens of users with it, also if addr is not set; give a list of two while you change it
# external:                       # addresses that /route returns; not set: those of this machine
#   ip: ""
#   tcpAddr: ""
#   wsAddr: ""
#   wssAddr: ""                   # with the name in the certificate: wss://im.example.com:5210, or that of a proxy that ends TLS
#   tlsAddr: ""                   # the same for tlsAddr: im.example.com:5110
#   apiUrl: ""
#   managerAddr: ""               # shown by /varz
#   routeByUid: false             # true: in a cluster, /route?uid= and /route/batch name the node that handles the user
# intranet:
#   tcpAddr: ""                   # returned by /route?intranet=1

manager:
  on: true
  # addr: 0.0.0.0:5300            # default: this machine only without managerToken
  # password: ""                  # of the operator admin; generated at the first start and shown once
demo:
  # on: true                      # the default is false with mode: release. The demo lets strangers create users
  # addr: 0.0.0.0:5172            # default: this machine only
  # kill: false                   # true: visitors may kill workers
# auth:
#   users: ["admin:password:*"]   # none by default
jwt:
  # secret: ""                    # generated into the data folder
  expire: 720h                    # lifetime of a token from POST /manager/login; a session in a browser always lasts 12h
  issuer: wukongim

logger:
  level: auto                     # debug, info, warn, error (or 1 to 4); auto or 0: by mode
  dir: logs                       # relative to rootDir
trace:
  messages: false                 # true: the manager shows the path of each message through the node
  # prometheusApiUrl: http://prometheus:9090   # charts of the manager

channel:
  subscriberCompressOfCount: 0    # a longer list of receivers is compressed in webhooks; 0: never
  streamTimeout: 10m              # the node ends a stream that has had no event for this long; 0: never
  membersMayReact: false          # true: members may react where only an allow list may write
conversation:
  on: true
  userMaxCount: 1000
messageRetry:
  interval: 60s
  scanInterval: 30s
  maxCount: 5
tag:
  expire: 20m
customerService:
  visitorsSuffix: ___vstr
  # visitorsOn: true              # visitors log in without a token until one is set for them; by default everyone needs one

webhook:
  # httpAddr: http://backend/webhook
  # grpcAddr: backend:6979        # gets all events when both are set
  msgNotifyEventPushInterval: 500ms
  msgNotifyEventCountPerPush: 100
  msgNotifyEventRetryMaxCount: 5
  # focusEvents: [msg.offline]    # default: msg.notify, msg.offline, user.onlinestatus; there is also msg.updated
  batch: false                    # true: httpAddr or grpcAddr gets msg.offline as an array
  concurrency: 100                # requests in flight to an endpoint, for each event
  # offlineAfter: 10s             # also send msg.offline if a phone has not acknowledged a message for this long; 0: never
  # endpoints:                    # further backends, each with a queue of its own
  #   - name: orders
  #     url: https://orders/im    # grpc://host:port for gRPC
  #     events: [msg.notify]      # as focusEvents
  #     channelTypes: [1, 2]      # default: all
  #     secret: whsec_...         # signs each request; give a list of two while you change it
  #     batch: false              # true: msg.offline is an array
  #     concurrency: 100          # default: as above
  #     keepFor: 7d               # how long messages wait for this backend
  # replayFor: 1h                 # how far back messages can be sent again
# agent:
#   webhook:
#     httpAddr: ""                # messages of agent channels go there instead
# datasource:
#   addr: http://backend/datasource
#   pull: [channelInfo, subscribers, blacklist, whitelist]   # data of channels that the node fetches from the backend; default: nothing
hooks:
  beforeSend:                     # asks the backend whether each message may be sent
    # url: http://backend/before-send
    # channelTypes: [2]           # not set: messages of all channels
    timeout: 1s                   # at most 3s
    onTimeout: allow              # if the backend does not answer: send the message (allow), or tell the sender to retry (refuse)
    # secret: ""                  # signs the requests
alerts:                           # a message when a problem begins, and one when it ends, see docs/operate/monitoring.md
  after: 1m                       # shorter problems are not reported; a problem counts as solved when it has been gone for three times as long
  language: en                    # en, zh
  # receivers:                    # default: none
  #   - name: team
  #     url: https://hooks.slack.com/services/...   # a chat, a webhook, or smtps://user:password@host for mail
  #     kind: slack               # webhook, slack, feishu, dingtalk, wecom, mail; not set: chosen by url
  #     secret: ""                # signs requests to a webhook (whsec_...), Feishu or DingTalk
  #     to: [ops@example.com]     # this and the next one are for mail only
  #     from: node@example.com    # not set: the user in url
plugin:
  timeout: 1s                     # time for a plugin to decide about a message
  sendBudget: 2s                  # time for all plugins together
  order: desc                     # larger priorities first; legacy: smaller ones
  failOpen: false                 # true: a message passes when a plugin fails; false: reason 15
  # required: [wk.plugin.filter]  # messages are refused while one of these plugins is missing
  botToBot: false                 # true: assistants answer each other
  receiveTime: 10s                # time that an assistant may need for a message. It gets at most 1,800 messages in this time; further ones wait
  warmup: 3s                      # time for a new plugin to get ready before it is called; 0: none
  maxFrame: 16MB
  enable: true                    # run the programs in the plugin folder
  hotReload: true                 # notice programs that are added, replaced or removed later
  stopTimeout: 5s                 # time for a plugin to stop before it is killed
  memory: 1GB                     # a plugin that uses more is restarted
  # memoryOf: [wk.plugin.search=4GB]
  # env: [HTTPS_PROXY=http://proxy:3128]   # variables for plugins
  # dir: ~/wukongim/plugins       # program files
  # sandboxDir: ~/wukongim/plugins/plugindata
  # socketPath: ""                # where plugins connect; default: in the runtime folder
  # install: []                   # URLs of plugins to install at the start

cluster:
  nodeId: 1001                    # 1 to 1023, or auto: the cluster assigns it
  addr: tcp://0.0.0.0:11110
  # serverAddr: 10.0.0.1:11110    # how other nodes reach this one
  # zone: rack-1                  # replicas and voters are spread over the zones
  replaceAfter: 10m               # with `wkctl nodes copies 3`: other nodes get the replicas of a node that is down this long; 0: never
  # initNodes: [1001@10.0.0.1:11110, 1002@10.0.0.2:11110, 1003@10.0.0.3:11110]
  # seed: 1001@10.0.0.1:11110     # join an existing cluster
  # token: ""                     # needed by several nodes: the same on all, 16 characters or more: `openssl rand -hex 16` makes one; a list of two while it is changed
  slotGroupCount: 16              # number of shards; only read when the cluster is created
  insecure: false                 # true: nothing is encrypted between nodes
  threads: 0                      # for the raft groups. 0: cores / 4, at least 2; with up to 3 cores 1
raft:
  heartbeat: 250ms
  electionMin: 750ms
  electionMax: 1250ms
  logBudget: 256MB                # log that is kept for absent nodes; a node that is further behind gets a snapshot
storage:
  # raftDir: /fast/disk/raft
  # acceptLogLoss: ""             # for one start, when a damaged raft log cannot be restored: the value that the error names
  # cache: 512MB                  # not set: a quarter of the memory of the machine or control group (an eighth below 1GB), at most 4GB
  flushEvery: 30s
  diskReserve: 1GB                # with less free space for dataDir or raftDir, messages are refused; reads continue
  scrubEvery: 7d                  # all stored data are read in the background, to find damaged files; 0: never
  scrubRate: 8MB                  # size that the scrub reads each second
retention:                        # how much of the messages is kept; not set, or 0: all. The oldest are deleted first, see docs/operate/retention.md
  # maxAge: 90d                   # older messages are deleted; m means minutes, so six months are 180d; at least 1h
  # maxCount: 10000               # number of messages that each channel keeps
  # maxBytes: 100MB               # disk space for the messages of each channel
  # totalBytes: 50GB              # disk space for the messages of all channels
  # types:                        # limits for one channel type, 1 to 12; 2 is a group
  #   2:
  #     maxCount: 1000
channelRuntime:
  cache: 100000                   # channels in memory; this default shrinks with less than 8GB of memory; other values do not
  idle: 10m
  batchMessages: 256
  batchBytes: 512KB
  queueMessages: 4096

gateway:
  subReactors: 0                  # 0: half of the cores, fewer with little memory
  reactor: auto                   # auto: io_uring, or epoll where that is not allowed (Docker); io_uring: no start without it; epoll
  pingAfter: 30s                  # silent WebSockets get a PING: nginx closes them after 60s. The PONG does not reset connIdleTime
  jsonRpcDialect: v2              # v3: payloads as objects, refusals as errors. A WebSocket URL can choose with ?dialect=v3
proxyProtocol:
  mode: auto                      # auto, off, required
  # trusted: [10.0.0.0/8]         # addresses that may send a PROXY header or X-Forwarded-For, besides this machine
limits:
  handshakeTimeout: 10s
  frameBytes: 1MB
  framesUnsettled: 64
  bytesUnsettled: 256KB
  parseAheadBytes: 1MB
  outboundBytes: 8MB
  outboundTotalBytes: 256MB       # this default shrinks with less than 8GB of memory; other values do not
  shedLoad: true                  # an overloaded node refuses the messages that it cannot store or deliver in time, of the heaviest senders first
  connectionsPerAddress: 0        # 0: no limit
  connectionsPerUser: 0           # for each user and device flag; a further login closes the oldest. 0: no limit
  messagesPerSecond: 0            # for all connections of a user together; 0: no limit. Above it a SENDACK has reason 22; bursts of 5s are allowed
workers:                          # processes of each pool; not set: they follow the load, up to half of the cores
  # user: 1                       # a fixed size, 1 to 64. auto: an eighth of the cores, between 1 and 4
  # channel: auto
  # push:                         # a range, within which the pool follows the load
  #   min: 1
  #   max: 8
  oneProcess: false               # true: each user worker also does the work of the other two pools, which saves a little CPU
links:
  batches: 2                      # batches in flight to a daemon
  batchItems: 1024
  sendInterval: 4ms               # a busy gateway collects SENDs for this time, which saves CPU; 0: lowest latency

supervisor:
  # runtimeDir: /run/wukongim
  startTimeout: 60s
  stopTimeout: 75s
  startRetries: 0
  # Number of processes that start in parallel, each after its dependencies are ready; 0: start all at once.
  startParallelism: 0
  fallback: true                  # if a newly installed program fails, its daemon runs the previous program again
  cgroup: auto                    # control groups for the daemons: auto (what systemd delegates), off, or a folder of the tree
  journal: auto                   # events also go to the systemd journal: auto, off, or the path of its socket
  sandbox: true                   # daemons may write only where they have to (Landlock); turn it off to get core files
  logBytes: 64MB                  # a larger log is rotated to <name>.log.1
  # adminGroup: ""                # members may use all commands of wkctl, like root and the user of the node
  # operatorGroup: ""             # members may start, stop, restart, scale, roll, hold and reset
  # viewerGroup: ""               # members may only look
  # daemons:                      # cluster, gateway, api, worker.user, worker.channel, worker.push, plugin-host; these are the defaults
  #   gateway:
  #     restart: always           # always, on-failure, never
  #     startTimeout: 60s         # not set: supervisor.startTimeout
  #     startTimeoutMax: 10m      # upper limit for a daemon that reports progress
  #     stopTimeout: 45s          # cluster 30s, others 10s
  #     hardStopTimeout: 5m       # only set for cluster: it may go on after stopTimeout while it makes progress
  #     maxRestarts: 0            # 0: no limit
  #     backoff:                  # pauses between restarts: none after the first crash, then base, multiplied by factor each time, up to cap
  #       base: 200ms
  #       factor: 2
  #       cap: 30s
  #       jitter: 0.2             # each delay varies by up to this fraction
  #       resetAfter: 60s         # crashes are forgotten when the daemon was ready for this long, and for twice the last delay
  #     liveness:                 # a daemon counts as hung after `failures` missed checks in a row; differing periods cost extra wake-ups
  #       period: 10s
  #       timeout: 2s
  #       failures: 3
  #     abortOnTimeout: false     # true: a daemon that does not start in time gets SIGABRT, for a core file, instead of SIGTERM
  #     escalateAfter: 10m        # a crash loop that lasts this long stops the node with exit code 101; not set: never
  #     unreadyRestart: 5m        # restart a daemon that reports "not ready" for this long; not set: never
  #     orphans: adopt            # when the supervisor dies: adopt (the daemon keeps running), kill
  #     memoryMax: 4GB            # this and the next three: no limit if not set; needs cgroup v2 with delegated controllers
  #     pidsMax: 1000
  #     cpuWeight: 100
  #     filesMax: 1000000         # open files
