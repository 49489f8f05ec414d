"""The measurements of docs/performance.md. `bin/benchmarks` runs them; README.md here says how."""
