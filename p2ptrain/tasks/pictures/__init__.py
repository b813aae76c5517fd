"""A picture's way from its folder to a prediction. `task.py` makes the task `pictures` of these.

Each file imports only those above it.

    settings    about.py        what the core knows of the task without loading it
                config.py       the settings of the task, and the format of the model's pictures

    read        cutting.py      the part of a picture that a pretrained model sees
                squares.py      that part, decoded once
                headers.py      each file's key and time, cached
                cells.py        the search for near points among many
                likeness.py     thumbnails, and the edited copies that they show
                bursts.py       the shots that belong together
                cohorts.py      the pictures that enter and leave a summary together
                index.py        each picture's class and split, from its folders
                reading.py      a picture's pixels

    describe    classes.py      a member's classes beside the swarm's

    encode      inputs.py       the network's inputs, from pixels
                examples.py     a split's examples, own or shared

    model       classifier.py   a pretrained model's last layer, and the features that go into it
                features.py     those of a member's pictures, cached
                summary.py      one member's summary of its features
                solving.py      the head, from the members' summaries
                trial.py        how sure the head may be, from held-out pictures
                head.py         all that as the trainer and the commands use it
                pretrained.py   a timm model, as its config says
                model.py        the model of a swarm's settings

    score       answering.py    what `try` and the gallery answer
                labels.py       the pictures whose label looks wrong
                inspecting.py   a new swarm's settings, mostly without torch
                export.py       the exported folder

    use         sorting.py      copies pictures into a folder for each class
                commands.py     what `try`, `evaluate` and `swarm add` do

`strategies/summaries/` decides when to solve, and `daemon/training/summaries.py` passes the summaries on.
What other tasks share is elsewhere: decoding in `loaders/images.py`, splits in `data/sources/`, and the
scores by class in `trainer/scoring.py`.
"""
