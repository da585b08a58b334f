# The number of nodes of a new cluster, by default 3. Later, use `kubectl scale`.
# An upgrade keeps the current number, unless you raise or lower this value.
replicas: null
# To upgrade with a way back, hold the data format before you change the image:
#   kubectl exec leveret-0 -- leveret ctl set_global_parameter hold_format true
# Later, either go back by setting the old image again, or finish the upgrade for good:
#   kubectl exec leveret-0 -- leveret ctl clear_global_parameter hold_format
image: leveret:3.0.0
# For a private registry, such as [{ name: registry-login }].
imagePullSecrets: []

# The name of a Secret with the keys `token` (the nodes' shared secret) and `password`.
secret: leveret
# The first user, an administrator. Its password is in the Secret.
user: admin

# Settings as environment variables, such as LEVERET_AMQP_HEARTBEAT_S: 30s.
environment: {}
# The Service's ports. For another protocol, add its port here and its listener above.
ports:
  amqp: 5672
  management: 15672
serviceAnnotations: {}
podAnnotations: {}

# For the Prometheus Operator. The nodes then serve metrics on port 15692, without a login.
serviceMonitor:
  enabled: false
  # The labels by which your Prometheus selects monitors, such as { release: prometheus }.
  labels: {}

# More volumes, such as certificates or a definitions file, in Kubernetes's own format.
extraVolumes: []
extraVolumeMounts: []

storage:
  size: 20Gi
  className: ""
resources:
  requests: { cpu: "1", memory: 1Gi }
  limits: { memory: 2Gi }
# Put each node on a machine of its own.
spreadOverMachines: true
# Spread the nodes over zones where possible. From Kubernetes 1.35 on, this also sets `node.zone`.
spreadOverZones: true
# Use only machines with these labels, such as { disk: ssd }.
nodeSelector: {}
tolerations: []
# How long a departing node may take to move its replicas to the others. A restart takes 10 s.
terminationGracePeriodSeconds: 900
