import signup
from fastapi.testclient import TestClient

ADA = {"name": "ada", "email": "ada@example.com"}


def test_job_outlives_the_web_server(zcluster_jobs):
    with TestClient(signup.app) as web:
        job = web.post("/users", json=ADA).json()["job"]
        assert web.post("/users", json=ADA).status_code == 409

    zcluster_jobs.run(signup, skip_delays=True)
    assert len(zcluster_jobs.wait()) == 1

    with TestClient(signup.app) as web:
        assert web.get(f"/jobs/{job}").json()["state"] == "done"
        assert web.get("/jobs/other").status_code == 404
