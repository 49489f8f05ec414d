"""Applications: the jobs, services and stream consumers that one module declares, run by one program.

parts         the interface between an application and the services and consumers in it
contents      finding what a module declares
application   running all of it
"""
