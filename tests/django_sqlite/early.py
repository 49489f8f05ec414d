"""An application that connects at its import, before Django's test environment is on."""

import zcluster

client = zcluster.connect()
kv = client.kv
kv.get("connected")
