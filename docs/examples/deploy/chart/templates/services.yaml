apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  {{- with .Values.serviceAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: { app: {{ .Release.Name | quote }} }
  ports:
    {{- range $name, $port := .Values.ports }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
---
# The names by which the nodes find each other, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name | quote }} }
  ports:
    - { name: peers, port: 25672 }
---
# This name resolves only to the nodes that are ready. A new node joins through one of them.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-ready
spec:
  clusterIP: None
  selector: { app: {{ .Release.Name | quote }} }
  ports:
    - { name: peers, port: 25672 }
