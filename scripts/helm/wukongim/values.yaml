# Number of nodes, 1 to 16. One of three may fail, and two of five. With one or two, none may.
# Change it with `helm upgrade` or Argo CD: `kubectl scale` leaves members in the cluster that no longer exist.
replicas: 3

image:
  repository: wukongim-rust       # set it to the place in your registry
  tag: ""                         # default: the version of the chart. Quote it: YAML reads 1.10 as 1.1
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Any keys of wukongim.yaml, except the listening addresses and the members of the cluster, which the chart sets.
# Quote the key "on", because Helm reads it as true. To drop a protection such as hooks.beforeSend.url, set it to "" or
# false: without the key, the pods refuse to start (docs/operate/production.md).
config:
  mode: release
  # Both keys must be written, because pods with the data of 0.7 or older refuse to start without them.
  tokenAuthOn: true
  customerService:
    visitorsOn: false             # true: names that end with ___vstr log in without a token
  # limits:
  #   messagesPerSecond: 20       # keeps one client from filling the volumes
  #   connectionsPerUser: 20      # for each user and device flag
  # external:                     # what /route tells clients; not set: the address of the pod
  #   tcpAddr: im.example.com:5100
  #   wsAddr: ws://im.example.com:5200
  # cluster:
  #   slotGroupCount: 48          # for more than nine nodes; only before the first start
# false: a change of `config` restarts no pod, and takes effect with `wkctl reload --apply` in each.
restartOnConfigChange: true
# true: upgrade although some pods are not ready, which may stop the cluster. Set it back after the repair.
allowUnreadyPods: false
env: {}                           # for example WK_LOG_FORMAT: json
envFrom: []

# Secret with the keys clusterToken, managerToken and managerPassword. Not set: the chart generates one.
# Set it if manifests are rendered without access to the cluster, as by Argo CD or `helm template --no-hooks`.
# docs/operate/kubernetes.md says how to scale down without hooks.
existingSecret: ""
tls:
  secretName: ""                  # of type kubernetes.io/tls; opens 5110 (TCP), 5210 (WebSocket) and 5443 (API)

persistence:
  size: 20Gi                      # well above storage.diskReserve, which is 1 GB. To grow it: docs/operate/kubernetes.md
  storageClass: ""                # not set: the default class
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 2Gi}           # at least 512Mi; caches and buffers follow it
# The Jobs that run before an upgrade. They do not inherit podLabels and podAnnotations, which may inject a sidecar that
# never ends. The pod for a restore gets these labels and annotations too.
hooks:
  check: true                     # false: `helm upgrade` does not try the new settings with the new image first
  resources: {}                   # not set: requests of 10m and 16Mi, limits of 200m and 64Mi
  podLabels: {}
  podAnnotations: {}

# true: listen on IPv6 and IPv4. Needed if the first address of a pod is IPv6.
ipv6: false
# Service for clients. Backends and operators use the Service NAME-api, which is always internal.
service:
  type: ClusterIP
  annotations: {}
# For WebSocket clients. It sets the default of config.external.wsAddr, or of wssAddr with a certificate.
ingress:
  enabled: false
  host: ""
  className: ""
  annotations: {}
  tlsSecretName: ""
# Only the pods of this release may reach port 11110, and only they and `apiFrom` the API and the manager.
networkPolicy:
  enabled: false
  apiFrom:                        # add the namespace of Prometheus
    - podSelector: {}             # all pods of this namespace
# true: the API asks for no token, for backends that cannot send one. Needs networkPolicy.enabled, and a network plugin
# that enforces it: whoever reaches port 5001 can read all messages and act as any user.
apiWithoutToken: false
# Objects for the Prometheus Operator.
metrics:
  serviceMonitor: false
  rules: ""                       # --set-file metrics.rules=docs/prometheus/wukongim.rules.yml
  labels: {}

# Daily backups with restic, made by a second container of the first pod: docs/operate/restic.md.
backup:
  secretName: ""                  # Secret with RESTIC_REPOSITORY, RESTIC_PASSWORD and credentials; not set: no backups
  time: "03:00"                   # in UTC
  keep: 7                         # 0: delete none
  checkCycle: null                # number of backups that together read all of the repository back; not set: 7
  resources: {}                   # not set: requests of 10m and 32Mi, limits of 1 CPU and 1Gi

# true, only at an installation: starts no node, but a pod in which `wkctl restore` fills the volume of the first one.
restore: false

fullnameOverride: ""
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 5100
  runAsGroup: 5100
  fsGroup: 5100
  fsGroupChangePolicy: OnRootMismatch   # otherwise each start makes all data writable for the group
  seccompProfile: {type: RuntimeDefault}
affinity: {}                      # not set: pods prefer different machines
topologySpreadConstraints: []
# true: the pods are spread over zones, and so are replicas and voters. Needs the label topology.kubernetes.io/zone on
# each pod, which Kubernetes 1.35 copies from its machine.
zones: false
nodeSelector: {}
tolerations: []
priorityClassName: ""
extraContainers: []
extraVolumes: []
extraVolumeMounts: []
