# Not a preStop hook, because a pod that stops cannot tell a scale-down from a restart.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "wukongim.name" . }}-scale-down
  labels: {{- include "wukongim.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # Ends a Job whose pod starts late or never, before Helm gives up.
  activeDeadlineSeconds: 295
  template:
    metadata:
      labels:
        {{- include "wukongim.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: scale-down
    spec:
      {{- include "wukongim.podFields" . | nindent 6 }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: scale-down
          {{- include "wukongim.containerFields" . | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          command:
            - bash
            - -c
            - | {{- .Files.Get "files/scale-down.sh" | trim | nindent 14 }}
          env:
            - name: OLD_REPLICAS
              valueFrom:
                configMapKeyRef: {name: {{ include "wukongim.name" . }}, key: replicas, optional: true}
            - {name: NEW_REPLICAS, value: {{ .Values.replicas | quote }}}
            - {name: POD_PREFIX, value: {{ include "wukongim.name" . }}}
            - {name: POD_DOMAIN, value: {{ include "wukongim.podDomain" . }}}
            - {name: TOKEN_FILE, value: /etc/wukongim/secrets/managerToken}
          volumeMounts:
            - {name: secrets, mountPath: /etc/wukongim/secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: {{ include "wukongim.secretName" . }}
            defaultMode: 0440
            items: [{key: managerToken, path: managerToken}]
