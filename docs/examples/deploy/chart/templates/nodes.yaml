apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  run_pod.py: |
    {{- .Files.Get "files/run_pod.py" | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ .Release.Name | quote }} }
---
apiVersion: apps/v1
kind: StatefulSet
{{- $size := include "leveret.size" . | fromYaml }}
metadata:
  name: {{ .Release.Name }}
  annotations:
    leveret/replicas-value: {{ $size.value | quote }}
    {{- with $size.shrinkGeneration }}
    leveret/shrink-generation: {{ . | quote }}
    {{- end }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ $size.replicas }}
  # A node is ready when a majority runs, so they must be able to start together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ .Release.Name | quote }} }
  template:
    metadata:
      labels: { app: {{ .Release.Name | quote }} }
      annotations:
        # A running pod doesn't reload its script, so a new script must restart it.
        leveret/script: {{ .Files.Get "files/run_pod.py" | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      # Without OnRootMismatch, each start would make the node's secrets readable by its group.
      securityContext:
        runAsNonRoot: true
        runAsUser: 5672
        fsGroup: 5672
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      {{- if .Values.spreadOverMachines }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: {{ .Release.Name | quote }} }
      {{- end }}
      {{- if .Values.spreadOverZones }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # Machines may have no zone, and an existing volume ties its pod to one.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: {{ .Release.Name | quote }} }
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: node
          image: {{ .Values.image | quote }}
          command: [python, /scripts/run_pod.py]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          env:
            - name: LEVERET_NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: LEVERET_NODE_TOKEN
              valueFrom:
                secretKeyRef: { name: {{ .Values.secret | quote }}, key: token }
            - { name: LEVERET_NODE_DATA_DIR, value: /var/lib/leveret/data }
            - { name: LEVERET_NODE_DEFAULT_USER, value: {{ .Values.user | quote }} }
            - { name: LEVERET_NODE_DEFAULT_PASSWORD_FILE, value: /secrets/password }
            - name: LEVERET_PEERS_LISTEN
              value: $(LEVERET_NODE_NAME).{{ .Release.Name }}-nodes:25672
            - { name: READY_NODES, value: "{{ .Release.Name }}-ready:25672" }
            - { name: SERVICE_ACCOUNT, value: /var/run/secrets/kubernetes.io/serviceaccount }
            - name: SCALE_URL
              value: https://kubernetes.default.svc/apis/apps/v1/namespaces/{{ .Release.Namespace }}/statefulsets/{{ .Release.Name }}/scale
            {{- if and .Values.spreadOverZones (not (.Values.environment).LEVERET_NODE_ZONE) }}
            - name: LEVERET_NODE_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            {{- end }}
            {{- if and (.Values.serviceMonitor).enabled (not (.Values.environment).LEVERET_MANAGEMENT_METRICS_LISTEN) }}
            - { name: LEVERET_MANAGEMENT_METRICS_LISTEN, value: "0.0.0.0:15692" }
            {{- end }}
            {{- range $name, $value := .Values.environment }}
            - { name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
            {{- end }}
          ports:
            - { name: peers, containerPort: 25672 }
            {{- range $name, $port := .Values.ports }}
            - { name: {{ $name }}, containerPort: {{ $port }} }
            {{- end }}
          # There is no liveness probe: a node that waits or catches up must not be restarted.
          # It is ready once it has caught up, so an update or a drain waits for that.
          readinessProbe:
            httpGet: { path: /api/health/checks/is-in-service, port: 15672 }
            periodSeconds: 5
            # The default of 1 s would take a busy node out of service.
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/leveret }
            - { name: scripts, mountPath: /scripts, readOnly: true }
            - { name: secrets, mountPath: /secrets, readOnly: true }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: scripts
          configMap: { name: {{ .Release.Name | quote }} }
        - name: secrets
          secret:
            secretName: {{ .Values.secret | quote }}
            items: [{ key: password, path: password }]
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
