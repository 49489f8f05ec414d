"""Deploy modules of jobs, services and consumers, and run them. Each file imports only the files listed above it.

deploy              deploy and undeploy modules
apps                describe the deployed modules
reload              start `jobs run` again when a source file changes
shared_descriptors  the connections and files that an import has opened, and that forks cannot share
job_environment     give a job runner the variables of its environment file
known_import        a record that tells the next job runner that each process must import the module
job_program         import a deployed module, and decide how its processes are started
job_runner          the process that the supervisor keeps alive for a deployed module
"""
