"""Record the messages of a running cluster, and draw them: `zcluster messages` and `Cluster.messages`.

node.tap ----------notes, through a pipe--> recording, nodes --> matching -------> records --> diagram -------> drawing
tasks.router.tap --notes, through a pipe--> recording, tasks --> task_matching --> records --> task_diagram --> drawing

recording   `Messages`: reads the pipe, and keeps the result
nodes       begins a recording of the nodes, and decides when it ends
tasks       the same for the router
matching    pure: joins the notes of all nodes and the cluster's events into messages and node events (`Mark`)
            `task_matching` does the same for the router's notes
records     `Message` and `Mark`
diagram     pure: chooses and labels the rows of a consensus diagram; `task_diagram` does the same for tasks
folding     pure: keeps the rare rows of any diagram, and folds the routine ones
drawing     pure: draws any rows, as text and as SVG
"""
