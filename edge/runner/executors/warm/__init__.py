"""Executes each task in a fork of a warm process, a *zygote*, that has already imported the app.

::

    base ──forks──► runner      takes tasks from the inbox, writes their input and delivers their replies
      │                         (single-threaded, one task at a time; the only process with secrets)
      └──forks──► app zygote    one per app digest; has imported torch and the app's modules, and only forks
                    └──forks──► task    handles a message within limits, from file to file; exits, or stays for its run

The base process has imported Flower and torch, and has one thread, no secrets and no GPU context. It forks the runner
before it imports torch, so the two share their memory at an idle site. If either is killed, the other exits too, and
``fl site run`` restarts both.

``zygote`` implements the forking processes, ``zygotes`` manages them for the runner, ``executor`` supervises one task,
``limits`` enforces resource limits, and ``channel`` carries their messages. Custom code has a zygote for each run,
inside that run's ``sandbox``, and ``exchange`` passes it each task's files.
"""
