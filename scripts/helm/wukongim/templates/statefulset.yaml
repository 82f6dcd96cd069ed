{{- if not .Values.restore }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "wukongim.name" . }}
  labels: {{- include "wukongim.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "wukongim.name" . }}-headless
  # No pod is ready without a majority, so none may wait for the pod before it. An update then waits only for pods
  # that it has replaced already, so the hook `quorum` checks the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "wukongim.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "wukongim.nodeLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: wukongim
        {{- if .Values.restartOnConfigChange }}
        checksum/config: {{ include "wukongim.config" . | sha256sum }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "wukongim.podFields" . | nindent 6 }}
      # Longer than preStop and supervisor.stopTimeout together.
      terminationGracePeriodSeconds: 90
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "wukongim.nodeLabels" . | nindent 20 }}
        {{- end }}
      {{- if .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
      {{- else if .Values.zones }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "wukongim.nodeLabels" . | nindent 14 }}
      {{- end }}
      containers:
        - name: wukongim
          {{- include "wukongim.nodeContainerFields" . | nindent 10 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          args: [--config=/etc/wukongim/config/wk.yaml, --ignoreMissingConfig=false]
          ports:
            - {name: cluster, containerPort: 11110}
            {{- range $name, $port := merge (include "wukongim.clientPorts" . | fromYaml) (include "wukongim.apiPorts" . | fromYaml) }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          # Rolling updates and evictions rely on readiness, so it includes that the replica has caught up.
          readinessProbe:
            httpGet: {path: "/readyz?copy=whole", port: manager}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
          # The supervisor restarts daemons itself, so it gets a minute for that.
          livenessProbe:
            httpGet: {path: /healthz, port: manager}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 7
          lifecycle:
            # The Services must drop the pod before it disconnects its clients.
            preStop: {exec: {command: [sleep, "3"]}}
          terminationMessagePolicy: FallbackToLogsOnError
        {{- if (.Values.backup).secretName }}
        {{- include "wukongim.backupContainer" . | nindent 8 }}
        {{- end }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ include "wukongim.name" . }}}
        {{- include "wukongim.nodeVolumes" . | nindent 8 }}
        {{- if (.Values.backup).secretName }}
        - {name: backup-tmp, emptyDir: {}}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec: {{- include "wukongim.claimSpec" . | nindent 8 }}
{{- end }}
