"""Find events in long recordings. Only ``fit`` and ``load_model`` know about this package.

Training starts at ``train``, which gives ``fit`` the steps for recordings: ``labels`` reads the table of events, and
``embed`` runs the ``encoders`` on sliding ``windows``. Inference starts at ``predictor``, which decodes the scores of
those windows with the hidden Markov model in ``hmm``.
"""
