"""Record the messages of a running cluster, and draw them: `zcluster messages` and `Cluster.messages`.

node.tap --notes, through a pipe--> recording --> matching --> records --> diagram

recording   `Messages`: begins a recording, reads the pipe, and decides when it ends
matching    pure: joins the notes of all nodes and the cluster's events into messages and marks
records     `Message` and `Mark`
diagram     pure: the sequence diagram, as text and as SVG
"""
