"""Deploy modules of jobs, services and consumers, and run them. Each file imports only those above it.

deploy              deploy and undeploy modules
apps                describe the deployed modules
reload              start `jobs run` again when a source file changes
shared_descriptors  the connections and files of an import that forks cannot share
job_environment     give a job runner the variables of its environment file
known_import        the record of an import for the next job runner
job_program         import a deployed module, and decide where its processes come from
job_runner          the process that the supervisor keeps alive for a deployed module
"""
